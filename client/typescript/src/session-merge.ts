// Merges the changes of two concurrent requests to one session of Express. This module is pure.
import { isDeepStrictEqual } from "node:util";

export type Cookie = {
  originalMaxAge?: number | false | null;
  expires?: Date | string | false | null;
};
export type Session = { cookie: Cookie; passport?: { user?: unknown }; [field: string]: unknown };

export const fieldAt = (session: Session, path: string): unknown =>
  path.split(".").reduce((inner: any, name) => inner?.[name], session);

const isSet = (value: unknown) => value != null && value !== false;

/**
 * Returns what to store if this request has changed `loaded` to `own`, and others to `stored`. The
 * rules are those of Python's integrations/loaded_session.py:
 *
 * - Requests may add different fields. Other changes are not mixed, because a field such as `role`
 *   belongs to the user that its request has seen. The last request wins.
 * - A request that withdraws a field wins even if it ends first, because this may be a logout.
 * - If each withdraws another field, both stay withdrawn. After further changes, the session becomes
 *   empty, because a withdrawal without the change that belongs to it could give rights.
 */
export function merge(loaded: Session, own: Session, stored: Session, userField: string): Session {
  // Each request moves the expiry of the cookie.
  const settings = (one: Session) => ({ ...one.cookie, expires: null });
  const { cookie } = isDeepStrictEqual(settings(loaded), settings(own)) ? stored : own;
  const [ours, theirs] = [own, stored].map((one) => changesOf(loaded, one, userField));
  if (!ours.all.length) return { ...stored, cookie };
  if (theirs.withdrawn.every((field) => ours.withdrawn.includes(field))) {
    const fits = (field: string) =>
      isDeepStrictEqual(own[field], stored[field]) ||
      !(field in loaded || (field in own && field in stored));
    const haveOnlyAdded = [...ours.all, ...theirs.all].every(fits);
    return haveOnlyAdded ? { ...stored, ...own, cookie } : { ...own, cookie };
  }
  if (ours.withdrawn.every((field) => theirs.withdrawn.includes(field))) return stored;
  // Two logins can add the same fields.
  const isSame = isDeepStrictEqual(ours.others, theirs.others);
  if (!isSame || ours.others.some((field) => isSet(loaded[field]))) return { cookie };
  const withdrawn = Object.fromEntries(theirs.withdrawn.map((field) => [field, stored[field]]));
  return { ...own, ...withdrawn, cookie };
}

/** To withdraw a field is to remove it or the user in it, or to set either to null or false. */
function changesOf(loaded: Session, changed: Session, userField: string) {
  const all = Object.keys({ ...loaded, ...changed })
    .filter((field) => field !== "cookie" && !isDeepStrictEqual(loaded[field], changed[field]))
    .sort();
  const withdraws = (field: string) =>
    (isSet(loaded[field]) && !isSet(changed[field])) ||
    ["passport.user", userField].some(
      (path) =>
        path.startsWith(`${field}.`) &&
        isSet(fieldAt(loaded, path)) &&
        !isSet(fieldAt(changed, path)),
    );
  return { all, withdrawn: all.filter(withdraws), others: all.filter((one) => !withdraws(one)) };
}
