// Lets `instanceof` work between copies of the package. Next.js, for example, puts one copy into the
// bundle of its routes and one into that of its pages, and both use the client of the program.

/** Makes the instances of the class in every copy instances of `kind`. `name` must never change. */
export function shareBetweenBundles(kind: new (...given: never[]) => object, name: string): void {
  const mark = Symbol.for(`kvorum.${name}`);
  Object.defineProperty(kind.prototype, mark, { value: true });
  Object.defineProperty(kind, Symbol.hasInstance, {
    value(this: unknown, given: unknown): boolean {
      // The subclasses of a program inherit this method, but must recognize only their instances.
      if (this !== kind) return Function.prototype[Symbol.hasInstance].call(this, given);
      return given != null && Object.getPrototypeOf(given)?.[mark] === true;
    },
  });
}
