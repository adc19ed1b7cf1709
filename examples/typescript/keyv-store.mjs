// A store for Keyv 5 and 6: `new Keyv({ store: keyvStore(kv, "pages") })`.
// Give each Keyv its own name without a colon, because `clear` deletes all keys of the name.
export function keyvStore(kv, name) {
  const prefix = `keyv:${name}:`;
  return {
    get: (key) => kv.get(prefix + key, "text"),
    set(key, text, ttl) {
      const ttlMs = ttl ? Math.max(Math.ceil(ttl), 1) : undefined;
      return kv.put(prefix + key, text, { type: "text", ttlMs });
    },
    delete: (key) => kv.delete(prefix + key),
    clear: () => kv.deletePrefix(prefix),
  };
}
