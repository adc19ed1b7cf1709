"""The beginnings of programs that cache the results of a library, for tests/libraries.

`show(query)` asks the cache twice. It prints how often the query has run, and the result. If the
miss and the hit differ, it prints both.
"""

PYTHON = """
    import os

    import kvorum
    from kvorum.patterns.sync import Cache

    cache = Cache(kvorum.open_sync(os.environ["KVORUM_TARGET"], timeout=30), "shop", ttl=300)

    def show(query):
        before = cache.statistics.computations
        ask = query if hasattr(query, "forget") else lambda: cache.get_or_compute("key", query)
        results = dict.fromkeys(repr(ask()) for _ in range(2))
        print(cache.statistics.computations - before, *results)
        cache.delete("key")
"""

JAVASCRIPT = """
    import { inspect } from "node:util";
    import { Cache, Kvorum } from "kvorum";

    const cache = new Cache(await Kvorum.connect(), "shop", { ttlMs: 300_000 });

    async function show(query) {
      let runs = 0;
      const ask = () => cache.getOrCompute("key", [], () => (runs++, query()));
      const text = (result) => inspect(result, { depth: 9, compact: 9, breakLength: Infinity });
      const results = new Set([await ask(), await ask()].map(text));
      console.log(`${runs}`, ...results);
      await cache.delete("key");
    }
"""
