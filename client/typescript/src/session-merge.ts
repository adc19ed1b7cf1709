// Merges the changes of two concurrent requests to one session of Express. This module is pure.
import { isDeepStrictEqual } from "node:util";

export type Cookie = {
  originalMaxAge?: number | false | null;
  expires?: Date | string | false | null;
};
export type Session = { cookie: Cookie; passport?: { user?: unknown }; [field: string]: unknown };

export const fieldAt = (session: Session, path: string): unknown =>
  path.split(".").reduce((inner: any, name) => inner?.[name], session);

/**
 * Applies the changes from `loaded` to `own` to the `stored` session, field by field. Removing a
 * field, or setting it to null or false, may be a logout. If another request has done this, only
 * such changes of this request are applied, and the result is not complete.
 */
export function merge(loaded: Session, own: Session, stored: Session, userField: string) {
  const isSet = (value: unknown) => value != null && value !== false;
  const clears = (session: Session, field: string) =>
    (isSet(loaded[field]) && !isSet(session[field])) ||
    ["passport.user", userField].some(
      (path) =>
        path.startsWith(`${field}.`) &&
        isSet(fieldAt(loaded, path)) &&
        !isSet(fieldAt(session, path)),
    );
  const isComplete = !Object.keys(loaded).some(
    (field) => clears(stored, field) && !clears(own, field),
  );
  const session = { ...stored };
  for (const field of Object.keys({ ...loaded, ...own })) {
    // Each request moves the expiry of the cookie.
    const read = (one: Session) =>
      field === "cookie" ? { ...one.cookie, expires: null } : one[field];
    if (isDeepStrictEqual(read(loaded), read(own))) continue;
    if (isComplete || clears(own, field)) session[field] = own[field];
  }
  return { session, isComplete };
}
