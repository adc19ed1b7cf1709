"""The worker of `Queue.run`: it takes jobs, lets a handler run them, and stops gracefully.

    worker.py     the loop that takes jobs
    handler.py    the code that runs in the thread or child process of a blocking handler
    runners.py    where a handler runs: in the event loop, in a thread, or in a child process
    child.py      starts and ends a child process
    reporter.py   the thread that writes the log and reports outcomes
    reloading.py  restarts the command of a worker when its code has changed

Rules of this package:

- The event loop takes the jobs, renews their leases, and writes their outcomes. Only a handler's
  own call of `finish` is committed where the handler runs.
- The event loop writes nothing to stdout or stderr, because their reader can block it.
- A job is taken only if a slot is free, so no job waits in a worker while other workers are idle.
- A slot is free as soon as its handler has returned. The outcome of one job and the taking of the
  next one therefore share a round trip.
- A child is killed before its job is retried or released. A thread cannot be killed.
"""
