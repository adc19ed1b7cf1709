"""The code that several patterns use. Like the patterns, it needs only the public API.

    arguments.py      checks the types of arguments
    mistakes.py       warns of a call that is probably a mistake
    recurrence.py     tells the error of a user's code from that of a signal handler
    read_only.py      the data of a session, which caches and flags treat as a plain dict
    leases.py         a record that exists as long as its holder renews it
    releasing.py      gives a lease back, in the background if the store does not answer
    wait_queue.py     callers that are served in order: locks, semaphores and elections
    late_expiry.py    when to read records whose expiry a watch may report late
    supervision.py    keeps a frozen node from delaying a caller that waits for a watch
    single_flight.py  one computation for all callers in a process that want its result
    stopping.py       flags that ask a worker to stop
    threads.py        functions for the generated classes in patterns/sync/
    marks.py          marks the methods that these classes begin in the calling thread

These modules import no pattern. They are internal: programs use `kvorum.toolkit`.
"""
