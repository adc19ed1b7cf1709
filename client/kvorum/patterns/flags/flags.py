"""`FeatureFlags`: changes flags in the store, and evaluates them with the local copy."""

import marshal
from collections.abc import AsyncIterable, Callable, Hashable, Iterable, Mapping
from contextlib import suppress
from copy import copy as copy_of
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from typing import Any, Final, Self, cast
from uuid import UUID

from kvorum import limits
from kvorum.durations import Duration, to_seconds, ttl_to_milliseconds
from kvorum.errors import (
    Closed,
    Conflict,
    DecodeError,
    InvalidArgument,
    KvorumError,
    UnknownFlag,
)
from kvorum.kv import KV
from kvorum.patterns.flags import rules
from kvorum.patterns.flags.local_copy import (
    BRIEF_WAIT_SECONDS,
    LocalCopy,
    is_mistake,
    log,
    log_invalid,
    shared_copy,
)
from kvorum.patterns.flags.records import FlagSet, Records
from kvorum.patterns.flags.rules import Context, Decision, Flag, Reason, Scalar, UserId
from kvorum.patterns.shared.arguments import check_function, check_ids, check_type
from kvorum.patterns.shared.mistakes import warn_once
from kvorum.patterns.shared.read_only import PLAIN_TYPES
from kvorum.toolkit import (
    Deadline,
    check_count,
    check_one_partition,
    check_timeout,
    enter_event_loop,
    in_calling_thread,
    store_identity,
    take_turn,
)
from kvorum.toolkit._inner import is_exclusive, prepare_at_opening, runs_in_this_loop
from kvorum.toolkit._transactions import unguarded_methods
from kvorum.transaction import Transaction

DEFAULT_STALE_SECONDS: Final = 15.0
"""Three times the interval in which the store confirms that nothing has changed."""

_PLACEHOLDER: Final = b"placeholder"
"""The metadata of a flag that `turn_off` has created. Any other write of the flag removes it.

A percentage of 100 instead would still be there after somebody has selected a few users."""

type Asking = Context | Mapping[str, Any] | None
"""The user for whom a flag is evaluated: a `Context`, or attributes with an optional `user_id`."""


@dataclass(frozen=True, slots=True)
class Explanation:
    """The value of a flag, the reason for it, and the age of the copy."""

    flag: str
    enabled: bool
    variant: str | None
    """The name of the variant. Without variants: "on" or "off". None if a flag with variants is
    off."""
    value: Any
    """The value of the variant, or the default if there is none."""
    decided_by: Reason
    """The rule that has decided. ERROR if the flag could not be evaluated."""
    bucket: int | None
    """The bucket of the user, from 0 to 999,999. The flag is on if it is below 10,000 times the
    percentage."""
    revision: int
    """The revision of the copy."""
    staleness: float
    """Seconds since the last message from the store."""
    stale: bool
    error: KvorumError | None = None
    """Why the flag could not be evaluated: an error of `FeatureFlags.is_enabled`."""

    @property
    def reason(self) -> Reason:
        """`decided_by`, or STALE if the copy may be outdated."""
        return Reason.STALE if self.stale and self.error is None else self.decided_by


@unguarded_methods
class FeatureFlags:
    """Feature flags that are evaluated without a round trip.

        flags = FeatureFlags(kv)
        await flags.set("checkout", percentage=10, users=["alice"])
        if flags.is_enabled("checkout", {"user_id": "bob"}, default=False): ...

    Each process has a local copy, which all objects with the same store and name share. It lives
    as long as the store. The first check loads it, and waits up to two seconds. If the store does
    not answer in this time, checks return their defaults until the copy is loaded. With
    `open_sync`, `is_enabled` without a default waits during the timeout of the store.

    With asyncio, this first check blocks the event loop. `async with store` avoids that for the
    flags that were created before, and `await flags.wait_for(0)` does for others.

    An object in an `async with` block has its own copy. The block begins when the copy is loaded,
    and raises an error if that fails. After the block, checks raise `Closed`.

    Guarantee: the local copy has the state of the store at `revision`. It gets all changes in
    order, also after the loss of nodes and connections. If the cluster is unavailable, the last
    copy is used. `is_stale` is true if the store has not sent a message for `stale_after` (seconds,
    or a timedelta). This must be more than 5 s, the interval in which the store confirms that
    nothing has changed. A write returns when the copy of this object has the change.

    Cost: loading the flags takes one round trip per 1,000 flags, and the watch stays open.
    Evaluating a flag takes none, `set` and `delete` take one. Writes, `get`, `list` and `read_all`
    do not load the copy.
    """

    def __init__(
        self, kv: KV, name: str = "flag", *, stale_after: Duration = DEFAULT_STALE_SECONDS
    ) -> None:
        self._kv = check_one_partition(kv, name, "the set of flags")
        self._records = Records(self._kv, name)
        self._stale_seconds = to_seconds(ttl_to_milliseconds(stale_after))
        if self._stale_seconds * 1000 <= limits.DEFAULT_PROGRESS_INTERVAL_MS:
            raise InvalidArgument(
                f"stale_after is {stale_after!r}, but must be more than "
                f"{to_seconds(limits.DEFAULT_PROGRESS_INTERVAL_MS):g} s, the interval in which the "
                "store sends messages"
            )
        self._own: LocalCopy | None = None
        self._has_ended = False
        self._shared = store_identity(self._kv), shared_copy(self._records)
        prepare_at_opening(self._kv, self)
        if is_exclusive(self._kv) and runs_in_this_loop(self._kv):
            self._copy.start(self._records)  # A check could not load many flags by itself.

    @property
    def _copy(self) -> LocalCopy:
        """The copy for checks. A store in memory needs a new one whenever it is opened again."""
        if self._own is not None:
            return self._own
        if (identity := store_identity(self._kv)) != self._shared[0]:
            self._shared = identity, shared_copy(self._records)
        return self._shared[1]

    # Evaluation.

    def is_enabled(self, name: str, context: Asking = None, *, default: bool | None = None) -> bool:
        """Whether the flag is on for the context.

        Return the `default` if the flag does not exist, if it is invalid, if its rules cannot be
        applied to the context, or if the flags could not be loaded. Without a default, raise
        `UnknownFlag`, `DecodeError`, `InvalidArgument`, or the error of the loading. A context that
        is invalid for all flags always raises `InvalidArgument`.
        """
        check_type("the name of a feature flag", name, Hashable, "str")
        read, local = rules.read_context(context), self._started_copy()
        try:
            return _decide(_flag(local.state(name), name), context, read).enabled
        except KvorumError as failure:
            error = failure.with_traceback(None)
        if default is None or is_mistake(error):
            raise error
        return default

    def value[T](self, name: str, context: Asking, default: T) -> T:
        """Return the value of the variant for the context.

        Return the `default` if the flag is unknown, if it has variants and is off, or if its value
        has another type than the `default`, which logs one warning. `explain` tells the reason. A
        flag without variants is True or False. Each caller gets its own copy of a list or a dict.
        Raises the same errors as `is_enabled` with a default.
        """
        explained = self.explain(name, context, default)
        if explained.error is not None and is_mistake(explained.error):
            raise explained.error
        return cast("T", explained.value)

    def explain(self, name: str, context: Asking = None, default: Any = None) -> Explanation:
        """Evaluate a flag, and explain the result. Invalid flags and contexts raise no error."""
        check_type("the name of a feature flag", name, Hashable, "str")
        local, copy = self._started_copy(), None
        try:
            read = rules.read_context(context)
            copy = local.state(name)
            decision = _decide(_flag(copy, name), context, read)
            value = default if decision.variant is None else _own(decision.value)
            _check_value(self._records.prefix + name, value, default)
            error = None
        except KvorumError as failure:
            # The traceback would keep the caller's variables until the next garbage collection.
            error, value = failure.with_traceback(None), default
            decision = Decision(False, None, None, Reason.ERROR, None)
        staleness = local.staleness
        return Explanation(
            flag=name,
            enabled=decision.enabled,
            variant=decision.variant,
            value=value,
            decided_by=decision.reason,
            bucket=decision.bucket,
            revision=0 if copy is None else copy.revision,
            staleness=staleness,
            stale=staleness > self._stale_seconds,
            error=error,
        )

    def evaluate_all(self, context: Asking = None) -> dict[str, Any]:
        """Return the values of all flags for the context by their names, such as for a front end.

        A flag without variants is True or False. A flag with variants has the value of its variant,
        or None if it is off. Like other checks, this uses the local copy, also in an outage.

        A flag is left out where `is_enabled` would return its default.
        """
        read, values = rules.read_context(context), dict[str, Any]()
        for name, flag in sorted(self._started_copy().all_flags().items()):
            with suppress(rules.UnfitContext):
                values[name] = _own(_decide(flag, context, read).value)
        return values

    def _started_copy(self) -> LocalCopy:
        local = self._copy
        if local.is_shared:
            local.start(self._records)
            local.block_for_attempt(self._records, BRIEF_WAIT_SECONDS)
        elif self._has_ended:
            raise Closed(
                "the feature flags are not updated after their `with` block: create them without "
                "`with` to follow changes as long as the store is open"
            )
        elif local.is_inherited():
            raise Closed(
                "the feature flags were opened before a fork, and are not updated in this process: "
                "open them in each worker, or use them without `async with`"
            )
        return local

    @property
    def revision(self) -> int:
        """The revision of the copy. 0 before the flags are loaded."""
        return self._copy.revision

    @property
    def staleness(self) -> float:
        """Seconds since the last message from the store. Infinity before the flags are loaded."""
        return self._copy.staleness

    @property
    def is_stale(self) -> bool:
        """Whether the store has not sent a message for `stale_after`."""
        return self.staleness > self._stale_seconds

    async def wait_for(self, revision: int, *, timeout: float | None = None) -> None:
        """Wait until the copy has a revision, such as that of a write by another object.

        With 0, wait until the flags are loaded. For a write to other keys, this can take up to 5
        seconds. Raises `DeadlineExceeded` after the `timeout`, and `Closed` if the copy is no
        longer updated.
        """
        await enter_event_loop()
        check_count("a revision", revision)
        local = self._copy
        local.start(self._records, at_once=True)
        seconds = limits.DEFAULT_TIMEOUT_SECONDS if timeout is None else check_timeout(timeout)
        await local.wait_for(revision, seconds)

    # Writing.

    async def set(
        self,
        name: str,
        *,
        percentage: float | None = None,
        users: Iterable[UserId] | None = None,
        where: Mapping[str, Iterable[Scalar | UUID | Enum]] | None = None,
        variants: Mapping[str, Any] | None = None,
        weights: Mapping[str, float] | None = None,
        enabled: bool | None = None,
        salt: str | None = None,
        description: str = "",
        revision: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Write a flag, and replace the existing one. Return the revision.

        The flag is on for all `users` of the list, for all contexts that match `where`, and for a
        `percentage` of the others. By default, it is off for all. `enabled=True` and `variants`
        select no users, so they need one of these three arguments. `Flag` describes the fields. The
        default of `salt` is the name.

        `revision` is a condition: the flag must still have this revision (0: it must not exist).
        Otherwise this raises `Conflict`. Use it to detect that another client has changed the flag
        since you have read it.
        """
        flag = rules.make(
            name,
            percentage=0 if percentage is None else percentage,
            users=() if users is None else users,
            where=where or {},
            variants=variants or {},
            weights=weights or {},
            enabled=True if enabled is None else enabled,
            salt=salt,
            description=description,
        )
        has_no_rule = percentage is None and users is None and where is None
        if has_no_rule and (enabled or (flag.variants and flag.enabled)):
            raise _off_for_all(name)
        return await self._put(flag, revision, Deadline.of(self._kv, timeout))

    async def turn_on(self, name: str, *, timeout: float | None = None) -> int:
        """Turn a flag on for the users whom its rules select. Return the revision.

        This changes only `enabled`, so it resumes a rollout, and never widens it. A missing flag is
        created for all users, also if `turn_off` has created it and nothing else has written it.
        Raises `InvalidArgument` if the rules of any other flag select nobody.
        """
        return await self._switch(name, timeout, enabled=True)

    async def turn_off(self, name: str, *, timeout: float | None = None) -> int:
        """Turn a flag off for all users. Return the revision.

        This changes only `enabled`, so `turn_on` restores the previous rules. A missing flag is
        created without rules.
        """
        return await self._switch(name, timeout, enabled=False)

    async def update(
        self,
        name: str,
        *,
        percentage: float | None = None,
        users: Iterable[UserId] | None = None,
        where: Mapping[str, Iterable[Scalar | UUID | Enum]] | None = None,
        variants: Mapping[str, Any] | None = None,
        weights: Mapping[str, float] | None = None,
        enabled: bool | None = None,
        salt: str | None = None,
        description: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Change some fields of a flag, and keep the others. Return the revision.

        Concurrent updates of different fields are all kept. An update needs two round trips, and
        two more for each conflict. Raises `UnknownFlag` if the flag does not exist, and
        `InvalidArgument` if `enabled=True` alone would leave it off for all users.
        """
        # Check the arguments before the first read. An iterator can be used only once.
        to_check = _given(percentage=percentage, users=users, where=where, salt=salt)
        checked = Flag(name, salt=name).replace(**to_check)
        changed = {field: getattr(checked, field) for field in to_check}
        changed |= _given(
            variants=variants, weights=weights, enabled=enabled, description=description
        )

        def change(old: Flag) -> Flag:
            keeps_rules = changed.keys().isdisjoint(("percentage", "users", "where"))
            if enabled and keeps_rules and not _has_rule(old):
                raise _off_for_all(name)
            return old.replace(**changed)

        return (await self.edit(name, change, timeout=timeout)).revision

    async def add_users(
        self,
        name: str,
        users: Iterable[UserId] | AsyncIterable[UserId],
        *,
        timeout: float | None = None,
    ) -> int:
        """Add ids to the `users` of a flag, and keep all others. Return the revision.

        Concurrent calls are all kept. The cost and the errors are those of `update`.
        """
        added = frozenset(await check_ids("users", users))
        return (await self._change_users(name, lambda old: old | added, timeout)).revision

    async def remove_users(
        self,
        name: str,
        users: Iterable[UserId] | AsyncIterable[UserId],
        *,
        timeout: float | None = None,
    ) -> int:
        """Remove ids from the `users` of a flag, like `add_users`. An id need not be in the list.

        The flag stays on for a user whom `where` or the `percentage` selects.
        """
        removed = frozenset(await check_ids("users", users))
        flag = await self._change_users(name, lambda old: old - removed, timeout)
        if removed and flag.enabled and flag.percentage == 100:
            message = "the feature flag %r stays on for the removed users, as its percentage is 100"
            warn_once(log, message, flag.name)
        return flag.revision

    async def edit(
        self,
        name: str,
        change: Callable[[Flag], Flag],
        *,
        create: bool = False,
        timeout: float | None = None,
    ) -> Flag:
        """Replace a flag with the result of `change`. Return the new flag with its revision.

            await flags.edit("checkout", lambda old: old.replace(percentage=old.percentage * 2))

        If another client writes the flag in the meantime, `change` is called again with the newer
        flag. If `change` raises an exception, nothing is written. The cost is that of `update`.
        The `users` of a flag are text. In `change`, `7 in old.users` and `old.users - {7}` also
        accept the number.

        Raises `UnknownFlag` if the flag does not exist. With `create`, `change` then gets a flag
        that is off for all users and has the revision 0.
        """
        await enter_event_loop()  # For `_on_write`.
        key = self._records.key(name)
        check_function("the change", change)
        deadline = Deadline.of(self._kv, timeout)

        async def write(txn: Transaction) -> tuple[Flag, Transaction]:
            entry = await txn.get(key, type="bytes")
            if entry is None and not create:
                raise _unknown(name)
            old = Flag(name, salt=name) if entry is None else self._records.decode(entry)
            old = replace(old, users=rules.EditedUsers(old.users))
            changed = await in_calling_thread(partial(change, old), deadline)
            new = check_type("the result of the change", changed, Flag, "a Flag")
            if new.name != name:
                raise InvalidArgument(f"a change cannot rename {name!r} to {new.name!r}")
            txn.put(key, new.encode(), type="bytes")
            if not new.enabled:
                txn.use_headroom()
            return new, txn

        new, committed = await self._kv.transaction(timeout=deadline.left()).run(write)
        revision = await self._on_write(name, new, committed.revision or 0, deadline)
        return replace(new, users=frozenset(new.users), revision=revision)

    async def delete(
        self, name: str, *, revision: int | None = None, timeout: float | None = None
    ) -> bool:
        """Delete a flag. Return whether it existed. `revision` works as in `KV.delete`."""
        await enter_event_loop()  # For `_on_write`.
        deleting = self._kv.atomic().delete(self._records.key(name))
        if revision is not None:
            deleting.check(self._records.key(name), revision=revision)
        deadline = Deadline.of(self._kv, timeout)
        result = await deleting.commit(timeout=deadline.left())
        if result.results[0]:
            await self._on_write(name, None, result.revision, deadline)
        return bool(result.results[0])

    async def get(self, name: str, *, timeout: float | None = None) -> Flag | None:
        """Read a flag from the store. None if it does not exist. `DecodeError` if it is invalid."""
        entry = await self._kv.get(self._records.key(name), type="bytes", timeout=timeout)
        return None if entry is None else self._records.decode(entry)

    async def list(self, *, timeout: float | None = None) -> tuple[Flag, ...]:
        """Read all flags from the store, ordered by name. Invalid ones are logged and left out."""
        flags = (await self.read_all(timeout=timeout)).values()
        log_invalid(flags)
        return tuple(flag for flag in flags if isinstance(flag, Flag))

    async def read_all(self, *, timeout: float | None = None) -> Mapping[str, Flag | DecodeError]:
        """Like `list`, by name. An invalid flag is represented by its `DecodeError`."""
        return (await self._records.read(timeout)).flags

    async def _change_users(
        self, name: str, change: Callable[[frozenset[str]], frozenset[str]], timeout: float | None
    ) -> Flag:
        deadline = Deadline.of(self._kv, timeout)
        async with take_turn(self._kv, self._records.key(name), deadline.left()):
            return await self.edit(
                name, lambda old: replace(old, users=change(old.users)), timeout=deadline.left()
            )

    async def _switch(self, name: str, timeout: float | None, *, enabled: bool) -> int:
        deadline, key = Deadline.of(self._kv, timeout), self._records.key(name)
        while True:
            entry = await self._kv.get(key, type="bytes", timeout=deadline.left())
            flag = Flag(name, salt=name) if entry is None else self._records.decode(entry)
            is_new = entry is None or entry.metadata == _PLACEHOLDER
            if enabled and not _has_rule(flag):
                if not is_new:
                    raise _off_for_all(name)
                flag = replace(flag, percentage=100)
            flag, metadata = replace(flag, enabled=enabled), _PLACEHOLDER if is_new else b""
            with suppress(Conflict):  # another client has written the flag
                return await self._put(flag, flag.revision, deadline, metadata_if_off=metadata)
            await deadline.back_off()

    async def _put(
        self, flag: Flag, revision: int | None, deadline: Deadline, *, metadata_if_off: bytes = b""
    ) -> int:
        await enter_event_loop()  # For `_on_write`.
        key, data, left = self._records.key(flag.name), flag.encode(), deadline.left()
        if flag.enabled:
            written = await self._kv.put(key, data, revision=revision, type="bytes", timeout=left)
        else:
            writing = self._kv.atomic().use_headroom()
            writing.put(key, data, metadata=metadata_if_off, type="bytes")
            if revision is not None:
                writing.check(key, revision=revision)
            written = (await writing.commit(timeout=left)).revision
        return await self._on_write(flag.name, flag, written, deadline)

    async def _on_write(
        self, name: str, flag: Flag | None, revision: int, deadline: Deadline
    ) -> int:
        """Let the next check see the write, and return its revision.

        The caller enters the event loop before it writes. Later, `Closed` would hide the write.
        """
        local = self._copy
        if flag is not None and not local.revision:  # The writer can still change its variants.
            flag = rules.decode(self._records.key(name), name, flag.encode(), revision)
        local.remember(name, flag, revision, self._stale_seconds)
        if local.is_abandoned():
            local.start(self._records, at_once=True)
        return await local.wait_for_write(revision, deadline.seconds_left)

    # Opening and closing.

    async def __aenter__(self) -> Self:
        if not self._copy.is_shared:
            raise InvalidArgument("these FeatureFlags were already opened: create new ones")
        own = LocalCopy(is_shared=False)
        await own.open(self._records)
        self._own = own
        return self

    async def __aexit__(self, *outcome: object) -> None:
        """Stop updating the copy. Further checks raise `Closed`."""
        if not self._copy.is_shared:
            self._has_ended = True
            await self._copy.close()

    async def _prepare(self) -> None:
        if (local := self._copy).is_shared:
            local.start(self._records, at_once=True)
            await local.wait_for_attempt(local.seconds_to_wait(BRIEF_WAIT_SECONDS))

    def _begin_loading(self, *, briefly: bool) -> float:
        """Return how many seconds a blocking caller should wait for the copy."""
        self._copy.start(self._records)
        return self._copy.seconds_to_wait(BRIEF_WAIT_SECONDS if briefly else self._kv.timeout)

    async def _wait_for_loading(self, seconds: float) -> None:
        await self._copy.wait_for_attempt(seconds)


def _decide(flag: Flag, given: Asking, context: Context) -> Decision:
    try:
        rules.check_user_id(flag, given, context)
        return rules.decide(flag, context)
    except rules.UnfitContext as error:
        warn_once(log, "checks of the flag %r use their defaults: %s", flag.name, error.message)
        raise


def _has_rule(flag: Flag) -> bool:
    return bool(flag.percentage or flag.users or flag.where)


def _flag(copy: FlagSet, name: str) -> Flag:
    flag = copy.flags.get(name)
    if flag is None:
        raise _unknown(name)
    if isinstance(flag, DecodeError):
        # The stored error would collect the frames of all callers in its traceback.
        raise copy_of(flag)
    return flag


def _given(**fields: Any) -> dict[str, Any]:
    """The fields for which the caller has passed a value."""
    return {field: value for field, value in fields.items() if value is not None}


def _off_for_all(name: str) -> InvalidArgument:
    return InvalidArgument(
        f"the feature flag {name!r} would be off for all users, because it has no percentage, "
        "users or where: pass percentage=100 to `set` or `update`, or 0 if this is intended"
    )


def _unknown(name: str) -> UnknownFlag:
    return UnknownFlag(f"there is no feature flag {name!r}", flag=name)


def _own(value: Any) -> Any:
    """Copy a JSON value of the local copy. `deepcopy` would take several times as long."""
    if type(value) in (list, dict):
        return marshal.loads(marshal.dumps(value))  # noqa: S302 - our own bytes
    return value


def _check_value(key: str, value: object, default: object) -> None:
    """Raise `DecodeError` if the value has another type than the default. None allows all types."""
    if default is None:
        return
    wanted: tuple[type, ...] = (PLAIN_TYPES.get(type(default), type(default)),)
    if wanted == (float,):
        wanted = (float, int)
    if not isinstance(value, wanted) or isinstance(value, bool) is not isinstance(default, bool):
        what, actual = wanted[0].__name__, type(value).__name__
        warn_once(
            log,
            "the value of the flag %r is ignored, because it is %s and the default is %s: give "
            "both the same type",
            key,
            actual,
            what,
        )
        raise DecodeError(
            f"the value of the flag {key!r} is {actual}, not {what}",
            key=key,
            type=what,
        )
