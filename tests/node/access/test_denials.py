"""A denial names a prefix, and a role with this prefix allows the call."""

import re
from typing import Any

import pytest

from kvorum.errors import PermissionDenied
from kvorum.patterns.permissions import prefixes
from kvorum_node.access.calls import require_call
from kvorum_node.access.permissions import Permissions
from kvorumpb.v1.kv_pb2 import Call, PutRequest


@pytest.mark.parametrize(
    ("request_", "prefix"),
    [
        ({"get": {"key": b"user:1"}}, "user:"),
        ({"get": {"key": b"counter"}}, "counter"),
        ({"put": {"key": b"lock:a:7"}}, "lock:a:"),
        ({"list": {"prefix": b"user"}}, "user"),
        ({"list": {"range": {"start": b"user:1", "end": b"user:15"}}}, "user:"),
        ({"list": {"range": {"start": b"a:b:c", "end": b"a:b;"}}}, "a:b:"),
        ({"list": {"range": {"start": b"user:1"}}}, ""),
    ],
)
def test_a_denial_names_the_prefix_to_grant(request_: dict[str, Any], prefix: str) -> None:
    call, option = Call(**request_), "write" if "put" in request_ else "read"
    with pytest.raises(PermissionDenied, match=f": grant --{option} '{prefix}'$") as denial:
        require_call(Permissions(), call)
    assert ("--read-pattern" in str(denial.value)) == (option == "read" and prefix != "")
    require_call(Permissions(**{option: [prefix.encode()]}), call)


def test_the_denial_of_a_session_first_advises_a_grant_for_all_sessions() -> None:
    with pytest.raises(PermissionDenied) as denial:
        require_call(Permissions(), Call(put=PutRequest(key=b"session:first:data")))
    [pattern] = re.findall(r"such as --pattern (\S+) .* --write", str(denial.value))
    granted = Permissions(write=[prefix.encode() for prefix in prefixes(pattern)])
    require_call(granted, Call(put=PutRequest(key=b"session:second:data")))
