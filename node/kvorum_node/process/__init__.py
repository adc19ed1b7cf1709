"""Startup and shutdown of a node process.

server.py          runs the process from its start to its exit status
termination.py     signals, and the time limit for a shutdown
ports.py           the gRPC servers
empty_port.py      the gRPC server of an empty node that waits for a new cluster
shared_port.py     one port for connections with and without TLS
copied_directory.py          keeps a copied data directory away from the original cluster
certificates.py    the certificate of the node
exposure.py        security warnings
garbage.py         keeps the pauses of the garbage collector short
logs.py            log lines as text or JSON
"""
