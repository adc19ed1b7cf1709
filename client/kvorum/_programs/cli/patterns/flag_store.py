"""Reads and changes feature flags for `kvorum flag`."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import typer

from kvorum import KV
from kvorum._programs.cli.patterns.partitions import choose_partition, require_own_keys
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.store import with_store
from kvorum.errors import Conflict, DecodeError, InvalidArgument, PermissionDenied, UnknownFlag
from kvorum.patterns import FeatureFlags, Flag
from kvorum.patterns.flags import text
from kvorum.patterns.pattern_search import Place, find_flag_sets, places_with, usual_flag_set


@dataclass(frozen=True, slots=True)
class Listed:
    """A flag in the list of all partitions."""

    name: str
    flag: Flag | DecodeError
    prefix: str
    partition: str
    """As in `Place`."""


async def read_all(kv: KV, prefix: str) -> list[Listed]:
    return [
        Listed(name, flag, place.name, place.partition)
        for place in await find_flag_sets(kv, prefix.removesuffix(":"))
        for name, flag in (await FeatureFlags(place.kv, place.name).read_all()).items()
    ]


@dataclass(frozen=True, slots=True)
class Flags:
    """Reads and changes the flags of the target. Errors say how to continue."""

    target: str | None
    namespace: str | None
    timeout: float
    prefix: str
    allows_foreign: bool = False

    def read_all(self) -> list[Listed]:
        return with_store(
            self.target, self.namespace, self.timeout, lambda kv: read_all(kv, self.prefix)
        )

    def get(self, name: str) -> Flag:
        return self._run(name, lambda flags: flags.get(name), only_reads=True)

    def edit(self, name: str, change: Callable[[Flag], Flag], *, create: bool = False) -> Flag:
        return self._run(name, lambda flags: flags.edit(name, change, create=create), create=create)

    def delete(self, name: str, revision: int | None) -> None:
        async def delete(flags: FeatureFlags) -> bool | None:
            try:
                return await flags.delete(name, revision=revision) or None
            except Conflict:
                raise Conflict(
                    f"the flag {name!r} was not deleted, because it does not have the revision"
                    f" {revision}: see `kvorum flag show`",
                    check=0,
                    key=name,
                ) from None

        self._run(name, delete)

    def _run[T](
        self,
        name: str,
        work: Callable[[FeatureFlags], Awaitable[T | None]],
        *,
        create: bool = False,
        only_reads: bool = False,
    ) -> T:
        async def find(kv: KV) -> T:
            if create and not self.allows_foreign:
                await require_own_keys(kv, "set of flags", self.prefix)
            place = await self._place(kv, name, only_reads=only_reads)
            flags = FeatureFlags(place.kv, place.name)
            with suppress(UnknownFlag):
                if (result := await work(flags)) is not None:
                    return result
            known: Iterable[str] = ()
            with suppress(PermissionDenied):  # the user may have access to single flags only
                known = await flags.read_all()
            raise UnknownFlag(
                f"there is no flag {name!r}{text.suggest(name, known)}: see `kvorum flag list`, or"
                " create it with `kvorum flag set NAME --create`"
            )

        try:
            return with_store(self.target, self.namespace, self.timeout, find, create=create)
        except DecodeError as error:
            raise InvalidArgument(
                f"{error}; repair the record with `kvorum put`, or remove it with"
                " `kvorum flag delete`"
            ) from error

    async def _place(self, kv: KV, name: str, *, only_reads: bool) -> Place:
        """Return the set that has the flag, or the one that gets a new flag."""
        prefix = self.prefix.removesuffix(":")
        usual = await usual_flag_set(kv, prefix)
        if usual.name == prefix:
            return usual
        if not await kv.exists(f"{usual.name}:{name}"):
            sets = await places_with(kv, prefix, f"{prefix}:{name}")
            if found := [one for one in sets if await one.kv.exists(f"{prefix}:{name}")]:
                return choose_partition(found, f"the flag {name!r}", only_reads=only_reads)
        console.hint(f"using the prefix {usual.name!r}, because the namespace has partitions")
        return usual


@dataclass(frozen=True, slots=True)
class Change:
    """The options of `set`. They are applied again if another client has changed the flag."""

    percentage: float | None
    add_users: frozenset[str]
    remove_users: frozenset[str]
    variants: Mapping[str, Any]
    remove_variants: frozenset[str]
    weights: Mapping[str, float]
    description: str | None
    revision: int | None

    def __post_init__(self) -> None:
        both = self.add_users & self.remove_users or self.remove_variants & self.variants.keys()
        if both:
            raise typer.BadParameter(f"{min(both)!r} cannot be added and removed at once")

    @property
    def is_empty(self) -> bool:
        lists = self.add_users, self.remove_users, self.variants, self.remove_variants, self.weights
        return self.percentage is None and self.description is None and not any(lists)

    def apply(self, old: Flag) -> Flag:
        if self.revision not in (None, old.revision):
            raise Conflict(
                f"the flag {old.name!r} has the revision {old.revision}, not {self.revision}: see"
                " `kvorum flag show`",
                check=0,
                key=old.name,
            )
        _require(old, "user", self.remove_users, old.users)
        _require(old, "variant", self.remove_variants, old.variants)
        variants = self._remaining({**old.variants, **self.variants})
        _require(old, "variant", self.weights, variants)
        weights = self._remaining({**old.weights, **self.weights})
        if weights and (missing := variants.keys() - weights.keys()):
            raise InvalidArgument(
                f"the variant {min(missing)!r} needs a weight, because other variants have one:"
                f" add --weight {min(missing)}=N"
            )
        return old.replace(
            percentage=old.percentage if self.percentage is None else self.percentage,
            users=(old.users | self.add_users) - self.remove_users,
            variants=variants,
            weights=weights,
            description=old.description if self.description is None else self.description,
        )

    def _remaining[T](self, by_variant: Mapping[str, T]) -> dict[str, T]:
        return {name: by_variant[name] for name in by_variant if name not in self.remove_variants}


def parse_users(lists: list[str] | None, option: str) -> frozenset[str]:
    parsed = [text.parse_users(given) for given in lists or ()]
    if not all(parsed):
        raise typer.BadParameter(f"{option} needs a user id")
    return frozenset().union(*parsed)


def _require(flag: Flag, kind: str, names: Iterable[str], known: Collection[str]) -> None:
    for name in sorted(names):
        if name not in known:
            raise InvalidArgument(
                f"the flag {flag.name!r} has no {kind} {name!r}{text.suggest(name, known)}:"
                " nothing was changed"
            )
