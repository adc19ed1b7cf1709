// Lets grpc-js load within an ES module that esbuild has bundled. grpc-js requires modules of
// Node.js, for which such a bundle looks for a global `require`. index.ts imports this module first.
const globals = globalThis as { require?: unknown };
const isLent = !("require" in globals);
if (isLent) globals.require = (process as { getBuiltinModule?: unknown }).getBuiltinModule;

/** Other libraries take a global `require` as a sign of CommonJS. */
export function takeBackRequire(): void {
  if (isLent) delete globals.require;
}
