"""The errors of etcd's API. Clients recognize them by the status code and the exact text."""

from enum import Enum
from typing import Final

from kvorum import errors
from kvorum.errors import Code


class EtcdError(Exception):
    """Ends a call with a status code and a text."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class Known(Enum):
    """The errors that clients know: `raise Known.EMPTY_KEY.error()`."""

    EMPTY_KEY = Code.INVALID_ARGUMENT, "etcdserver: key is not provided"
    KEY_NOT_FOUND = Code.INVALID_ARGUMENT, "etcdserver: key not found"
    VALUE_PROVIDED = Code.INVALID_ARGUMENT, "etcdserver: value is provided"
    LEASE_PROVIDED = Code.INVALID_ARGUMENT, "etcdserver: lease is provided"
    TOO_MANY_OPERATIONS = Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"
    DUPLICATE_KEY = Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"
    INVALID_SORT = Code.INVALID_ARGUMENT, "etcdserver: invalid sort option"
    REQUEST_TOO_LARGE = Code.INVALID_ARGUMENT, "etcdserver: request is too large"
    COMPACTED = Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"
    FUTURE_REVISION = Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"
    NO_SPACE = Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"
    TOO_MANY_REQUESTS = Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests"

    LEASE_NOT_FOUND = Code.NOT_FOUND, "etcdserver: requested lease not found"
    LEASE_EXISTS = Code.FAILED_PRECONDITION, "etcdserver: lease already exists"
    LEASE_TTL_TOO_LARGE = Code.OUT_OF_RANGE, "etcdserver: too large lease TTL"

    AUTHENTICATION_FAILED = (
        Code.INVALID_ARGUMENT,
        "etcdserver: authentication failed, invalid user ID or password",
    )
    AUTHENTICATION_NOT_ENABLED = (
        Code.FAILED_PRECONDITION,
        "etcdserver: authentication is not enabled",
    )
    USER_EMPTY = Code.INVALID_ARGUMENT, "etcdserver: user name is empty"
    INVALID_TOKEN = Code.UNAUTHENTICATED, "etcdserver: invalid auth token"
    PERMISSION_DENIED = Code.PERMISSION_DENIED, "etcdserver: permission denied"

    NO_LEADER = Code.UNAVAILABLE, "etcdserver: no leader"
    STOPPED = Code.UNAVAILABLE, "etcdserver: server stopped"
    TIMEOUT = Code.UNAVAILABLE, "etcdserver: request timed out"
    CONNECTION_LOST = (
        Code.UNAVAILABLE,
        "etcdserver: request timed out, possibly due to connection lost",
    )

    LOCK_LEASE_NOT_FOUND = Code.UNKNOWN, "etcdserver: requested lease not found"
    LOCK_LEASE_ENDED = Code.UNKNOWN, "mutex: session is expired"
    ELECTION_NOT_LEADER = Code.UNKNOWN, "election: not leader"
    ELECTION_NO_LEADER = Code.UNKNOWN, "election: no leader"
    LEADER_MISSING = Code.UNKNOWN, '"leader" field must be provided'

    def error(self) -> EtcdError:
        return EtcdError(*self.value)


_EQUIVALENTS: Final = {
    errors.DeadlineExceeded: Known.TIMEOUT,
    errors.Compacted: Known.COMPACTED,
    errors.FutureRevision: Known.FUTURE_REVISION,
    errors.KeyNotFound: Known.KEY_NOT_FOUND,
    errors.LeaseNotFound: Known.LEASE_NOT_FOUND,
    errors.LeaseExists: Known.LEASE_EXISTS,
    errors.QuotaExceeded: Known.NO_SPACE,
    errors.Overloaded: Known.TOO_MANY_REQUESTS,
    errors.Unavailable: Known.NO_LEADER,
    errors.Closed: Known.STOPPED,
    errors.Unauthenticated: Known.INVALID_TOKEN,
    errors.InvalidToken: Known.INVALID_TOKEN,
    errors.PermissionDenied: Known.PERMISSION_DENIED,
}
"""The etcd error for each class of kvorum errors. The first class that matches applies."""


def drop_tracebacks(error: BaseException | None) -> None:
    """Free the request of a failed call now.

    Tracebacks refer to the request, and are often part of reference cycles. The garbage collector
    counts objects, not bytes, so gigabytes of refused requests could wait for it.
    """
    while error is not None:
        error.__traceback__ = None
        error = error.__context__


def translate(error: errors.KvorumError) -> EtcdError:
    """Return the error that etcd has for the same cause, or else one with the text of kvorum.

    A write that may have been applied always ends as a timeout. Clients take the other errors as
    proof that nothing was written.
    """
    if error.maybe_applied and not isinstance(error, errors.DeadlineExceeded):
        return Known.CONNECTION_LOST.error()
    for kind, known in _EQUIVALENTS.items():
        if isinstance(error, kind):
            return known.error()
    return EtcdError(error.code, f"kvorum: {error}")
