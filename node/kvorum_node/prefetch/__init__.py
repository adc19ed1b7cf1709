"""Lets reads from the disk overlap: threads load rows into the cache before the loop needs them.

    rows.py        the rows that a call or an entry is going to read
    prefetcher.py  loads rows in threads, while the node would otherwise wait for its disk
    threads.py     the threads of the prefetcher
    entries.py     holds committed entries back until their rows are loaded

Rule: no result depends on this package. It only delays a call or an entry, which then runs as it
would without prefetching, and reads each row again. A row may therefore be left out or outdated,
and errors are ignored. architecture/prefetching.md gives the reasons.
"""
