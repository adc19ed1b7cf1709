"""TLS, certificates and tokens, for the connections of clients and nodes.

    tls.py          the files for TLS
    files.py        their checked content, which is replaced when the files change
    node_files.py   the additional checks for the files of a node
    handshake.py    asks gRPC whether it can use a certificate
    der.py          reads the key type and the validity of a certificate
    connection.py   the TLS settings and the token of one store
    tokens.py       the format of tokens
    names.py        the names of users and roles
    diagnosis.py    finds out why a TLS connection fails
    certificates.py `kvorum certs`: certificates for nodes, clients and administrators

Programs use `kvorum.TLS`. Everything else is internal.
"""

import os
from collections.abc import Callable

from kvorum._base.security.tls import TLS

__all__ = ["TLS", "TokenSource"]

type TokenSource = str | os.PathLike[str] | Callable[[], str]
"""A token, the path of a file that contains one, or a function that returns one."""
