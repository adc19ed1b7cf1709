"""Feature flags that are evaluated with a local copy.

    NAME:FLAG     {"percentage", "users", "where", "variants", "weights", "enabled", "salt", ...}

    flags.py        `FeatureFlags`
    rules.py        decides the value of a flag
    records.py      reads flags from the store
    local_copy.py   keeps the copy up to date
    text.py         reads and describes flags in the words of people, for commands and pages

Rule of this package: once the flags are loaded, evaluating one never waits for the store. If the
store is unavailable, the last copy is used, and the result tells how old it is. The age never
changes the value of a flag.
"""

from kvorum.patterns.flags.flags import DEFAULT_STALE_SECONDS, Asking, Explanation, FeatureFlags

__all__ = ["DEFAULT_STALE_SECONDS", "Asking", "Explanation", "FeatureFlags"]
