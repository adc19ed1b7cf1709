"""Changes a cluster so that it matches a declaration.

Each attempt reads the cluster, and sends only the differences. An attempt that was interrupted
therefore needs no cleanup. An entry that fails is reported, and does not stop the others. The order
is:

1. All roles, users and tokens in one atomic change, except for the end of the caller's access.
2. Namespaces, which can take long.
3. The end of the caller's access, even if a namespace has failed.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Final

import kvorum
from kvorum import errors, limits
from kvorum._base.security.connection import read_token
from kvorum._base.security.tokens import imported_token, token_id
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.apply.access_plan import Access, Plan, Step, TokenFiles
from kvorum._programs.apply.applied_entries import Record, digest
from kvorum._programs.apply.declaration import Declaration, Mistake, Namespace
from kvorum._programs.cli_base import console, namespace_view
from kvorum._programs.cli_base.store import cluster_addresses
from kvorum.namespaces import NamespaceInfo, Overview
from kvorumpb.v1.access_pb2 import AccessBatch, AccessChange, AccessRole

_PAUSE_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class Options:
    """The options of `kvorum apply`."""

    wait: float
    nodes: int
    revision: str
    grace: float | None
    """The seconds until an unusable file ends its token. None without `--revoke-unusable`."""


class _RulesChanged(Exception):
    """Another caller has changed the access rules since this attempt has read them."""


async def reconcile(
    target: str,
    read: Callable[[], Declaration],
    report: Callable[[Mistake], None],
    options: Options,
) -> set[str]:
    """Make and print the changes. Returns the places of the entries that have mistakes."""
    deadline, shown = time.monotonic() + options.wait, ""
    while True:
        declared = read()  # After a long wait, an old version would undo a newer run.
        try:
            async with AccessAdmin(cluster_addresses(target)) as admin:
                failed = await _Attempt(admin, declared, report, options).run(target)
                return failed | {mistake.place for mistake in declared.mistakes}
        except _RulesChanged:
            pass
        except errors.KvorumError as error:
            if not _is_temporary(error) or time.monotonic() >= deadline:
                raise
            if str(error) != shown:
                shown = str(error)
                console.hint(f"waiting: {shown}")
        await asyncio.sleep(_PAUSE_SECONDS)


def _is_temporary(error: errors.KvorumError) -> bool:
    match error:
        case errors.DeadlineExceeded() | errors.FeatureUnavailable() | errors.NamespaceExists():
            return True
        case errors.AccessChangeRefused():
            return "feature level" in str(error)  # A new cluster is about to raise it.
    return error.retryable or error.maybe_applied


class _Attempt:
    def __init__(
        self,
        admin: AccessAdmin,
        declared: Declaration,
        report: Callable[[Mistake], None],
        options: Options,
    ) -> None:
        self._admin, self._declared, self._report, self._options = admin, declared, report, options
        self._version = 0
        """The version that the access rules have unless another caller has changed them."""
        self._record = Record()
        self._failed: set[str] = set()
        self._unfinished = {f"namespaces.{name}" for name in declared.namespaces}

    async def run(self, target: str) -> set[str]:
        """Return the places of the entries that have failed."""
        admin, declared, owner = self._admin, self._declared, self._declared.owner
        try:
            await admin.confirmed_index()  # A new leader may not have applied the last changes yet.
        except errors.PermissionDenied:
            raise errors.PermissionDenied("only administrators may apply a file") from None
        overview = await admin.overview(await admin.find_leader())
        rules, caller = await admin.rules(), await admin.caller()
        present, self._version = Access.of(rules), rules.version
        if owner:
            self._record = Record.from_role(owner, present.roles.pop(owner.record, AccessRole()))
        elif self._options.revision or self._options.grace:
            option = "--revision" if self._options.revision else "--grace"
            raise errors.InvalidArgument(f"{option} needs a file with an owner")
        files = TokenFiles(declared, self._record, present, self._options.grace, int(time.time()))
        digests = await self._digests(files) if self._options.revision else {}
        skipped = {place for place in digests if digests[place] in self._record.entries}
        self._unfinished -= skipped
        existing = {one.name for one in overview.namespaces}
        skipped -= {*self._roles_of_dropped_namespaces(present, existing)}

        plan = Plan(present, declared, files, existing, skipped)
        for mistake in plan.mistakes:
            self._fail(*mistake)
        first = plan.keeping(caller.user, _own_token_ids()) if caller.roles else plan.goal
        last = [*first.steps_to(plan.goal)]

        def record(applied: set[str], access: Access) -> Record:
            entries = {digests[place] for place in applied}
            return files.to_record(
                entries if self._options.revision else self._record.entries, access
            )

        await self._commit(present, first, partial(record, skipped))
        try:
            await self._set_namespaces(target, overview)
        finally:
            pending = self._unfinished | self._failed | {step.place for step in last}
            if last and self._may_lack_replacement(caller.user):
                reason = "the access of the caller is kept until the mistakes are corrected"
                self._fail(f"users.{caller.user}", reason)
                last = []
            # If the caller is renamed, separate steps would end its token before they add it again.
            is_divisible = not any(step.change.HasField("add_tokens") for step in last)
            final = partial(record, digests.keys() - pending)
            await self._commit(
                first, plan.goal if last else first, final, is_divisible=is_divisible
            )
        for name, user in declared.users.items():
            for number, file in enumerate(user.files or ()):
                if file.token in files.revoked:
                    console.hint(
                        f"users.{name}: token_files[{number}]: the token {file.token} stays"
                        " revoked. Write a new token into the file"
                    )
        if declared.users and not rules.enabled:
            console.hint("access control is disabled: `kvorum auth enable`")
        return self._failed

    async def _digests(self, files: TokenFiles) -> dict[str, str]:
        """Return a digest for each entry, which changes when the entry must be applied again.

        The digest of a valid entry must be the same in all versions. Otherwise, an upgrade of
        kvorum would undo what operators have changed with commands.
        """
        declared, options = self._declared, self._options
        # A restored cluster has another ID. Its backup may contain what was changed by hand.
        cluster = (await self._admin.status(await self._admin.find_leader())).cluster_id
        epoch = f"{cluster} {options.grace is not None} {options.revision}"
        parts: dict[str, tuple[object, list[str]]] = {}
        for name, namespace in declared.namespaces.items():
            parts[f"namespaces.{name}"] = namespace, []
        for name, role in declared.roles.items():
            parts[f"roles.{name}"] = role.valid, []
        for name, user in declared.users.items():
            roles = {one for one in declared.roles if user.roles is None or one in user.roles}
            parts[f"users.{name}"] = user, sorted(roles | files.awaited[name])
        for place, reason in declared.mistakes:
            if place in parts:
                parts[place][1].append(reason)
        return {place: digest(epoch, place, *part) for place, part in parts.items()}

    def _roles_of_dropped_namespaces(self, present: Access, existing: set[str]) -> Iterator[str]:
        """Return the roles that have lost their permissions in a namespace that the run creates."""
        for name, role in self._declared.roles.items():
            held = {one.namespace for one in present.roles.get(name, AccessRole()).permissions}
            lost = {one.namespace for one in role.valid.permissions} - held - existing
            if any(f"namespaces.{one}" in self._unfinished for one in lost):
                yield f"roles.{name}"

    def _may_lack_replacement(self, caller: str) -> bool:
        """Return whether a mistake may affect the access that replaces that of the caller."""
        failed = self._failed | {mistake.place for mistake in self._declared.mistakes}
        if user := self._declared.users.get(caller):
            failed &= {f"users.{caller}", *(f"roles.{role}" for role in user.roles or ())}
        return any(place.startswith(("roles.", "users.")) for place in failed)

    async def _commit(
        self,
        old: Access,
        new: Access,
        record: Callable[[Access], Record],
        *,
        is_divisible: bool = True,
    ) -> None:
        """Make the differences, and replace the record, in one change if the cluster accepts it."""
        recorded, steps = self._record, [*old.steps_to(new)]
        if not (together := [*self._replace_record(record(new)), *steps]):
            return
        batch = AccessBatch(version=self._version, changes=[step.change for step in together])
        try:
            await self._send(AccessChange(batch=batch), together)
        except errors.InvalidArgument, errors.AccessChangeRefused:
            if (await self._admin.rules()).version != self._version:
                raise _RulesChanged from None
            if not is_divisible:
                raise
            # The leader refuses a step, which must not stop the rest.
            # The record never has a token that was not added, because it would count as revoked.
            self._record = recorded
            await self._send_each([*self._replace_record(record(old)), *steps])
            await self._send_each(
                self._replace_record(record(Access.of(await self._admin.rules())))
            )

    def _replace_record(self, record: Record) -> list[Step]:
        """Return the step that stores the record, unless it is unchanged."""
        if not (owner := self._declared.owner) or record == self._record:
            return []
        self._record = record
        if record == Record():
            return [Step("owner", "", AccessChange(remove_role=owner.record))]
        return [Step("owner", "", AccessChange(put_role=record.to_role(owner)))]

    async def _send_each(self, steps: list[Step]) -> None:
        for step in steps:
            with self._separately(step.place):
                await self._send(step.change, [step])

    async def _send(self, change: AccessChange, steps: list[Step]) -> None:
        await self._admin.change(change)
        self._version += 1
        for step in steps:
            if step.description:
                print(step.description, flush=True)

    async def _set_namespaces(self, target: str, overview: Overview) -> None:
        existing = {namespace.name: namespace for namespace in overview.namespaces}
        # The new ones come last, because they may have to wait for nodes.
        for name in sorted(self._declared.namespaces, key=lambda name: name not in existing):
            if f"namespaces.{name}" not in self._unfinished:
                continue
            with self._separately(f"namespaces.{name}"):
                wanted, found = self._declared.namespaces[name], existing.get(name)
                if wanted is None or (found and not _differs(wanted, found)):
                    continue
                nodes = self._options.nodes
                if not found and (running := await _voters(self._admin, overview)) < nodes:
                    raise errors.Unavailable(f"only {running} of {nodes} voters are running")
                async with kvorum.open(target) as kv:
                    if found:
                        result = await kv.namespaces.set(
                            name,
                            replicas=wanted.replicas,
                            history=wanted.history,
                            quota=wanted.quota,
                        )
                    else:
                        result = await kv.namespaces.create(name, **asdict(wanted))
                settings = namespace_view.settings_text(result, overview)
                print(f"set namespace {name}: {settings}", flush=True)

    @contextmanager
    def _separately(self, place: str) -> Iterator[None]:
        """Finish an entry. Only a temporary error ends the attempt."""
        try:
            yield
        except errors.KvorumError as error:
            if _is_temporary(error):
                raise
            self._fail(place, str(error))
        self._unfinished.discard(place)

    def _fail(self, place: str, reason: str) -> None:
        self._failed.add(place)
        self._report(Mistake(place, reason))


def _own_token_ids() -> set[str]:
    """Return the IDs under which the cluster may store the token of the caller."""
    file = os.environ.get("KVORUM_TOKEN_FILE")
    if (source := os.environ.get("KVORUM_TOKEN") or (Path(file) if file else None)) is None:
        return set()
    token = read_token(source)
    return {token_id(token) or "", imported_token(token).id}


async def _voters(admin: AccessAdmin, overview: Overview) -> int:
    members = (await admin.status(await admin.find_leader())).members
    voters = {member.name for member in members if member.kind == member.VOTER}
    return sum(node.up and node.name in voters for node in overview.nodes)


def _differs(wanted: Namespace, found: NamespaceInfo) -> bool:
    """Return whether settings must change. Raises InvalidArgument if they cannot."""
    for option in ("partitions", "evict"):
        if getattr(wanted, option) != (present := getattr(found, option)):
            raise errors.InvalidArgument(
                f"{option} is {str(present).lower()}, and cannot be changed: declare this value, or"
                " a namespace with another name"
            )
    return (
        wanted.replicas not in (None, found.replicas)
        or wanted.history not in (None, min(found.history or 0, limits.MAX_HISTORY_SECONDS))
        or wanted.quota != (found.quota or 0)
    )
