// Decides what a request stores if other requests have changed its session. This module is pure.
//
// 1. A request stores only the fields that it has changed. If two requests change the same field, the
//    last one wins, but a removal always wins.
// 2. It stores nothing if the session has ended, or if a login field has changed since the request
//    read it. A request that itself logs in or out is the exception.
//
// A login field that holds an object counts by the ID of this object. The other members merge like
// fields.
//
// A login or a logout takes over no fields that another request has stored for another user, because
// these could give rights. Python's _session_merge.py does the same, and both pass the vectors in
// tests/integrations/session_merges.json.
import { isDeepStrictEqual } from "node:util";

export type Fields = Record<string, unknown>;

/** The members that identify an object: as in most tables, in MongoDB, and in OpenID Connect. */
export const ID_MEMBERS = ["id", "_id", "sub"];

const isSet = (value: unknown) =>
  value !== undefined && value !== null && value !== false && value !== "";

const isObject = (value: unknown): value is Fields =>
  typeof value === "object" && value !== null && !Array.isArray(value);

/** Returns the value of a login field, or undefined if it is not set. An object counts by its ID. */
export function valueAt(fields: Fields, name: string): unknown {
  const path = Object.hasOwn(fields, name) ? [name] : name.split(".");
  const value = path.reduce((inner: any, part) => inner?.[part], fields);
  if (!isObject(value)) return isSet(value) ? value : undefined;
  const id = ID_MEMBERS.find((member) => isSet(value[member]));
  if (id) return value[id];
  return isDeepStrictEqual(value, {}) ? undefined : value;
}

const has = (fields: Fields, name: string, value: unknown) =>
  Object.hasOwn(fields, name) && isDeepStrictEqual(fields[name], value);

const only = (fields: Fields, isWanted: (name: string, value: unknown) => boolean) =>
  Object.fromEntries(Object.entries(fields).filter(([name, value]) => isWanted(name, value)));

/** Returns the fields that a request has added or changed. */
export const changesOf = (seen: Fields, own: Fields): Fields =>
  only(own, (name, value) => !has(seen, name, value));

const withChanges = (seen: Fields, own: Fields, stored: Fields, changed: Fields): Fields => ({
  ...only(stored, (name) => Object.hasOwn(own, name) || !Object.hasOwn(seen, name)),
  ...changed,
});

/** The fields of a session that give rights. A dot in a name selects a nested field. */
export class LoginFields {
  private readonly names: readonly string[];
  /** Those that name the user: the given one, or else all of them together. */
  private readonly users: readonly string[];

  constructor(names: readonly string[] = [], user?: string | false) {
    this.names = user ? [user, ...names] : [...names];
    this.users = user ? [user] : this.names;
  }

  /**
   * Returns the fields to store, or undefined if the request must store nothing. The request has
   * changed `seen` to `own`, and others have changed it to `stored`, or have ended the session.
   */
  merge(seen: Fields, own: Fields, stored: Fields | undefined): Fields | undefined {
    const disputed = stored ? this.differences(own, stored) : [];
    const isOvertaken =
      !stored || (disputed.length > 0 && this.differences(seen, stored).length > 0);
    if (this.logsIn(seen, own) && (isOvertaken || this.hasUser(seen))) return own;
    if (!stored) return undefined;
    const changed = changesOf(seen, own);
    const isCleared = Object.keys(changed).length === Object.keys(own).length;
    if (this.logsOut(seen, own) && (isOvertaken || isCleared)) {
      const outdated = disputed.flatMap((name) => [name, name.split(".")[0]]);
      const exists = (name: string) => Object.hasOwn(stored, name) || Object.hasOwn(changed, name);
      return only(own, (name) => exists(name) && !outdated.includes(name));
    }
    if (isOvertaken) return undefined;
    // No removal may take a part of a login away.
    if (this.logsIn(seen, own)) return withChanges(seen, own, stored, changed);
    const replaced = [...this.differences(seen, own), ...this.differences(seen, stored)];
    const mergeAt = (path: string, seen: Fields, own: Fields, stored: Fields): Fields => {
      const fields = Object.entries(changesOf(seen, own)).flatMap(([name, value]) => {
        const [old, now, inner] = [seen[name], stored[name], `${path}${name}.`];
        const isWithin = (field: string) => `${field}.`.startsWith(inner);
        const hasMembers = this.names.some(isWithin) && !replaced.some(isWithin);
        if (hasMembers && isObject(old) && isObject(value) && isObject(now))
          return [[name, mergeAt(inner, old, value, now)]];
        return Object.hasOwn(stored, name) || !Object.hasOwn(seen, name) ? [[name, value]] : [];
      });
      return withChanges(seen, own, stored, Object.fromEntries(fields));
    };
    return mergeAt("", seen, own, stored);
  }

  hasUser(fields: Fields): boolean {
    return this.users.some((name) => valueAt(fields, name) !== undefined);
  }

  /** Only an ID is a new user. A changed object without one can be the profile of the same user. */
  logsIn(seen: Fields, own: Fields): boolean {
    const isNew = (name: string) => {
      const [old, now] = [valueAt(seen, name), valueAt(own, name)];
      if (old === undefined || now === undefined) return true;
      return typeof now !== "object" && `${old}` !== `${now}`;
    };
    return this.hasUser(own) && this.users.every(isNew);
  }

  /** Whether both have the same user. */
  keepsUser(seen: Fields, own: Fields): boolean {
    return this.users.every((name) => isDeepStrictEqual(valueAt(seen, name), valueAt(own, name)));
  }

  private logsOut(seen: Fields, own: Fields): boolean {
    return this.users.some(
      (name) => valueAt(seen, name) !== undefined && valueAt(own, name) === undefined,
    );
  }

  private differences(one: Fields, other: Fields): string[] {
    return this.names.filter(
      (name) => !isDeepStrictEqual(valueAt(one, name), valueAt(other, name)),
    );
  }
}
