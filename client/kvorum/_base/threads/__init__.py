"""Runs coroutines for callers that have no event loop, or that cannot wait for them.

    loop_thread.py  an event loop in its own thread, which is started again after a fork
    request.py      the task that runs the coroutine of another thread
    caller.py       for which thread or task a coroutine runs; coroutines that begin in a thread
    blocks.py       the `with` block of a thread on an asynchronous context manager
    together.py     several blocking functions of one thread, whose coroutines run at once
    line.py         coroutines of any threads that take turns
    opening.py      opens an object in the event loop of another thread
    clean_up.py     coroutines that continue if their caller is cancelled
    exit_hooks.py   coroutines that run when the process ends, by SIGTERM or by an exit
    transaction_guard.py  refuses the calls that the body of a transaction makes or waits for

This package knows nothing about stores. The caller of a coroutine can be a thread or a greenlet.
A signal handler can interrupt the caller at any time, and the coroutine is then cancelled.

This package is internal. Programs use `kvorum.open_sync` and `kvorum.toolkit`.
"""
