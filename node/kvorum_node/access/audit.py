"""The audit log: one JSON object per line.

    {"time": "2026-01-31T12:00:00.123Z", "node": "n1", "user": "ann", "source": "ipv4:10.0.0.7",
     "operation": "Cluster/AddMember", "result": "OK", "details": "h4:7100"}

Rules:

- Administrative calls, rejected callers, and denied calls and watches are always logged.
- Other calls on data and watches are logged only with the setting `audit_data`. Without it, they
  run no code of this module.
- Values, metadata and tokens are never logged.
- A line that cannot be written to the file goes to the log of the node. More people can read that
  log, so it gets only the beginning of each key, unless `audit_data` is set.

Fields:

- `source`: the address of the caller, or of its proxy.
- `via`: the address of the node that has forwarded or relayed the call.
- `forwarded_for`: the address of the caller, if the call was forwarded without a node certificate.
  The node cannot verify it. `source` is then the address of the sender.
- `result`, `reason`: `OK` or the error, and why a caller was rejected or a call denied.
- `namespace`: the namespace of a call or a watch. It is missing for calls on data of `default`.
- `keys`: the keys, prefixes and ranges of a call or a watch.
- `after_revision`: the revision after which a watch begins. A watch without `since` first reads the
  current revision, so its denial is logged as that of a `KV/get`.
- `details`: the subject of an administrative call, such as `put_role shop` or `drop shop`.
- `settings`: the settings that were given to create or change a namespace.
- `granted`: all permissions of a role (`read`, `write`, `administrator`) or all `roles` of a user,
  after the change. `namespaces` has `read` and `write` of the other namespaces that have changed.
- `tokens`: the `id` of each new token, and when it `expires`.
"""

import json
import logging
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from time import monotonic
from typing import Final, NamedTuple

from kvorum._base.protocol.namespaces import DEFAULT
from kvorum._base.protocol.status import from_status
from kvorum.errors import KvorumError, PermissionDenied, Unauthenticated
from kvorum_node.access.audit_fields import call_keys, namespace_fields, shorten_keys, watch_fields
from kvorum_node.access.audit_file import AuditFile
from kvorum_node.access.authorizer import Caller, Origin
from kvorumpb.v1.kv_pb2 import Call, Reply
from kvorumpb.v1.watch_pb2 import BeginWatch

MAX_REJECTIONS_PER_SECOND: Final = 100
"""Anybody can cause rejections, so their number is limited to protect the disk."""

_DENIALS: Final = (PermissionDenied, Unauthenticated)

_logger = logging.getLogger("kvorum.audit")


class Action(NamedTuple):
    """The properties of a call that are known before its result."""

    user: str
    origin: Origin
    operation: str
    fields: Mapping[str, object]


class Audit:
    """Writes the audit log to a file, or to the log of the node."""

    def __init__(self, node: str, path: Path | None = None, *, includes_data: bool = False) -> None:
        """Open the audit file if there is a `path`. Raise `OSError` if that fails."""
        self.includes_data: Final = includes_data
        self._node = node
        # Separate limits, so that callers without credentials cannot hide the denials of users.
        self._rejections = _Limit("too many callers are rejected")
        self._denials = _Limit("too many calls are denied")
        self._file = None if path is None else AuditFile(path)
        self._diverted = 0
        """The number of lines that went to the log of the node since the file has failed."""

    def administration(self, method: str, caller: Caller, code: str) -> None:
        """Log the end of an administrative call. Each change of a batch gets its own line."""
        batch = caller.details.get("batch")
        for fields in batch if isinstance(batch, list) else [caller.details]:
            self._write(Action(caller.name or "anonymous", caller.origin, method, fields), code)

    def reject(self, method: str, caller: Caller, error: KvorumError) -> None:
        """Log a rejected caller, up to a maximum number per second."""
        if self._rejections.admits():
            action = Action(_name(caller), caller.origin, method, {})
            self._write(action, error.reason, reason=error.message)

    def refuse(self, call: Call, caller: Caller | None, error: KvorumError) -> None:
        """Log a call on data if the error is a denial, unless `data` will log the call."""
        if not self.includes_data and self._logs_denial(error):
            self._end(self.describe(call, caller), error)

    def refuse_applied(self, call: Action, error: PermissionDenied) -> None:
        """Like `refuse`, for a call that was denied when its command was applied."""
        if not self.includes_data and self._logs_denial(error):
            self._end(call, error)

    def deny(self, asked: Call | str, caller: Caller, error: KvorumError) -> None:
        """Log a call, or the name of a method, for a namespace that the caller may not use."""
        if self._denials.admits():
            if isinstance(asked, Call):
                self._end(self.describe(asked, caller), error)
            else:
                self._end(Action(_name(caller), caller.origin, asked, _namespace(caller)), error)

    def describe(self, call: Call, caller: Caller | None) -> Action:
        origin = Origin() if caller is None else caller.origin_of(call.source)
        if call.HasField("change_namespaces"):
            fields = namespace_fields(call.change_namespaces)
            return Action(_name(caller), origin, "KV/ChangeNamespaces", fields)
        fields = {**_namespace(caller), "keys": [*call_keys(call)]}
        return Action(_name(caller), origin, f"KV/{call.WhichOneof('request')}", fields)

    def change(self, call: Action, error: KvorumError | None) -> None:
        """Log the end of a change of the namespaces."""
        if not isinstance(error, _DENIALS) or self._denials.admits():
            self._end(call, error)

    def data(self, call: Action, reply: Reply) -> None:
        """Log the reply to a call on data."""
        self._end(call, from_status(reply.error) if reply.HasField("error") else None)

    def watch(self, caller: Caller, begin: BeginWatch, error: KvorumError | None) -> None:
        """Log that a watch has begun, or why it was refused."""
        if self.includes_data or self._logs_denial(error):
            fields = {**_namespace(caller), **watch_fields(begin)}
            self._end(Action(_name(caller), caller.origin, "Watch/Watch", fields), error)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def _logs_denial(self, error: KvorumError | None) -> bool:
        return isinstance(error, _DENIALS) and self._denials.admits()

    def _end(self, action: Action, error: KvorumError | None) -> None:
        if isinstance(error, _DENIALS):  # the messages of other errors can contain values
            self._write(action, error.reason, reason=error.message)
        else:
            self._write(action, "OK" if error is None else error.reason)

    def _write(self, action: Action, result: str, **more: str) -> None:
        addresses = action.origin._replace(port="")._asdict()
        fields = {
            "time": datetime.now(UTC).isoformat(timespec="milliseconds"),
            "node": self._node,
            "user": action.user,
            **{name: address for name, address in addresses.items() if address},
            "operation": action.operation.removeprefix("/kvorumpb.v1."),
            "result": result,
            **action.fields,
            **more,
        }
        if self._file is None or not self._append(self._file, _to_line(fields)):
            line = _to_line(fields if self.includes_data else _with_short_keys(fields))
            _logger.handle(_logger.makeRecord(_logger.name, logging.INFO, "", 0, line, (), None))

    def _append(self, file: AuditFile, line: str) -> bool:
        """Return whether the line is in the file. Reports the beginning and end of a failure."""
        try:
            file.append(line)
        except OSError as error:
            if not self._diverted:
                _logger.error(
                    "cannot write %s: %s. The audit log continues in the log of the node",
                    file.path,
                    error.strerror or error,
                )
            self._diverted += 1
            return False
        if self._diverted:
            _logger.warning(
                "%s is written again. The log of the node has the lines that are missing there: %d",
                file.path,
                self._diverted,
            )
            self._diverted = 0
        return True


class _Limit:
    """Admits MAX_REJECTIONS_PER_SECOND lines in each second, and warns if there are more."""

    def __init__(self, problem: str) -> None:
        self._problem = problem
        self._second = self._count = 0

    def admits(self) -> bool:
        second = int(monotonic())
        if second != self._second:
            self._second, self._count = second, 0
        self._count += 1
        if self._count == MAX_REJECTIONS_PER_SECOND + 1:
            _logger.warning("%s: the audit log does not contain all of them", self._problem)
        return self._count <= MAX_REJECTIONS_PER_SECOND


def _to_line(fields: Mapping[str, object]) -> str:
    line = json.dumps(fields, ensure_ascii=False)
    # JSON allows some control characters and line separators.
    return line if line.isprintable() else json.dumps(fields)


def _with_short_keys(fields: Mapping[str, object]) -> Mapping[str, object]:
    if not isinstance(keys := fields.get("keys"), list):
        return fields
    reason = shorten_keys(str(fields.get("reason", "")))
    return {**fields, "keys": [*map(shorten_keys, keys)], "reason": reason}


def _namespace(caller: Caller | None) -> dict[str, str]:
    return {} if caller is None or caller.namespace == DEFAULT else {"namespace": caller.namespace}


def _name(caller: Caller | None) -> str:
    if caller is None:
        return "anonymous"
    try:
        return caller.user.name or "anonymous"
    except KvorumError:  # a caller whose token was revoked during its session has a name
        return caller.name or "unknown"
