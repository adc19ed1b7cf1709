"""The classes for threads. Each method runs the method of an asynchronous object.

    wrapper.py   the base of these classes
    attempts.py  `SyncAttempts`
    key_lease.py `SyncKeyLease`
    generated/   the other classes, such as `SyncAtomic`, and the methods of `SyncKV`

The classes contain no logic of the store, so every call has one implementation. `make generate`
writes generated/ from `KV` and the classes that it returns. The event loop is in _base/threads/.

The methods of `KV` and `Atomic` run in the calling thread (`LoopThread.run_here`). They must
therefore await only calls of the backend, and change no state that threads share, unless they move
to the event loop first.

This package is internal. Programs use `kvorum.open_sync`.
"""
