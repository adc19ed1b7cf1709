"""What kvorum has to know about the process and the system in which it runs.

    system.py              the differences between Linux, macOS and Windows
    windows.py             the functions of Windows that Python does not offer
    pipes.py               the same error for a closed pipe on all systems
    clocks.py              clocks that keep running in tests that freeze the time
    process_supervisor.py  the process that ends a command with all its descendants
    guarded_process.py     starts a program below such a supervisor, for workers

    process_stamp.py       tells an object that it is in a forked process
    forks.py               keeps gRPC usable in a forked process
    descriptors.py         file locks and sockets that a forked process does not keep
    signals.py             signal handlers that a forked process does not inherit

    greenlets.py           how a caller waits: as a thread or as a greenlet of gevent
    primitives.py          locks, queues and waits that also work under gevent
    os_threads.py          threads and event loops that also work under gevent

    fork_handlers.py       keeps gRPC from aborting the programs that a process starts
    poller.py              adapts the poller of grpc.aio
    poller_socket.py       keeps its events from waking the threads of all stores
    grpc_stream.py         a gRPC stream that the calling thread drives itself
    grpc_version.py        the error for a version of gRPC with other internals
    uninstrumented.py      gRPC's channels and servers without the wrappers of tracing libraries

The node uses this package too. It imports only errors.py and limits.py from the rest of the client.
"""
