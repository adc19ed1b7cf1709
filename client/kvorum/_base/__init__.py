"""The code below the library. The node uses it too, except for threads/.

    platform/   forks, gevent, clocks, and the differences between operating systems
    protocol/   formats, and the rules for calls, errors and partitions
    security/   TLS, certificates and tokens
    network/    connections to nodes
    threads/    an event loop for blocking callers

Each package imports only those before it, errors.py and limits.py. The modules beside them import
no package except platform/:

    atomic_file.py     writes files that are either complete or absent
    switches.py        environment variables that turn a part of the client on or off
    lazy_names.py      imports the names of a package when they are first used
    task_groups.py     runs work concurrently, and leaves none running after an error
    version.py         the version of kvorum
"""
