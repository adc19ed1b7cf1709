"""The rights of all tokens after each change of `kvorum apply`, for random pairs of declarations.

The command runs against the code with which a leader changes and checks its access rules.
"""

import asyncio
import json
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import product
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum._base.security.tokens import token_hash
from kvorum._programs.apply import declaration, reconciliation
from kvorum.errors import InvalidArgument
from kvorum_node.access.changes import change_rules
from kvorum_node.access.rules import Rules
from kvorumpb.v1.access_pb2 import AccessChange, AccessRules, GetCallerResponse

ROLES, USERS, FILES = ("r1", "r2", "r3", "r4"), ("u1", "u2", "u3", "u4"), "abcde"
PERMISSIONS = [*map(" ".join, product(("default", "shop"), ("read", "write"), "xy"))]
TOKENS = {file + age: sha256(f"{file}{age}".encode()).hexdigest() for file in FILES for age in "12"}
"""By their names. The file `a` contains `a1` or `a2`."""
GRACE = 300

type Facts = set[tuple[str, str]]
"""Pairs of a role and a right, of a user and a role, and of a user and a token."""


class Cluster:
    """Replaces `AccessAdmin`, and keeps the rights after each change of the last run."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.stored, self.now = folder, AccessRules(), 1_000
        self.history: list[Facts] = []
        self.before_change: Callable[[AccessChange], None] = lambda _: None
        self.confirmed_index = self.find_leader = lambda: asyncio.sleep(0)
        self.caller = lambda: asyncio.sleep(0, GetCallerResponse())
        about = SimpleNamespace(cluster_id="c", namespaces=[SimpleNamespace(name="shop")])
        self.overview = self.status = lambda _: asyncio.sleep(0, about)

    async def rules(self) -> AccessRules:
        rules = AccessRules.FromString(self.stored.SerializeToString())
        for user in rules.users:
            for token in user.tokens:
                token.ClearField("hash")
        return rules

    async def change(self, change: AccessChange) -> None:
        self.before_change(change)
        self.stored = change_rules(self.stored, change, now_ms=0)
        self.history.append(self.rights())

    def tokens(self) -> set[str]:
        hashes = {token.hash for user in self.stored.users for token in user.tokens}
        return {name for name, token in TOKENS.items() if token_hash(token) in hashes}

    def rights(self) -> Facts:
        rules, found = Rules(self.stored.SerializeToString()), set()
        for token in self.tokens():
            user = rules.user_of_token(TOKENS[token], 0)
            found |= {(token, "login"), *[(token, "admin")] * user.allowed.is_administrator}
            for permission in PERMISSIONS:
                namespace, level, key = permission.split()
                if getattr(user.allowed_in(namespace), f"may_{level}")(key.encode()):
                    found.add((token, permission))
        return found

    def write(self, *tokens: str) -> None:
        for token in tokens:
            (self.folder / token[0]).write_text(TOKENS[token])

    async def apply(self, revision: str = "1", grace: int | None = GRACE, **file: Any) -> set[str]:
        (path := self.folder / "file").write_text(json.dumps({"owner": "ops", **file}))
        self.history.clear()
        options = reconciliation.Options(0, 1, revision, grace)
        return await reconciliation.reconcile(
            "kvorum://127.0.0.1:1", lambda: declaration.read(str(path)), print, options
        )


@pytest.fixture
def leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = Cluster(tmp_path)
    clock = SimpleNamespace(time=lambda: cluster.now, monotonic=lambda: cluster.now)
    monkeypatch.setattr(reconciliation, "AccessAdmin", lambda _: nullcontext(cluster))
    monkeypatch.setattr(reconciliation, "time", clock)
    monkeypatch.setattr(reconciliation, "_PAUSE_SECONDS", 0)
    monkeypatch.setattr(reconciliation.console, "hint", print)
    return cluster


def of(facts: Facts, subject: str, among: Any = (*PERMISSIONS, "admin")) -> list[str]:
    return sorted(what for who, what in facts if who == subject and what in among)


def rights(facts: Facts) -> Facts:
    found: Facts = set()
    for user in USERS:
        granted = {right for role in of(facts, user, ROLES) for right in of(facts, role)}
        granted |= {right.replace("write", "read") for right in granted}
        granted |= {"login", *(PERMISSIONS if "admin" in granted else ())}
        found |= {*product(of(facts, user, TOKENS), granted)}
    return found


def random_facts(random: Random, old: Facts) -> Facts:
    """Each part is often as in `old`, or as that of a role with another name."""
    roles, users, facts = random.sample(ROLES, 3), random.sample(USERS, 3), set()
    for role in roles:
        fresh = ["admin"] if random.random() < 0.2 else random.sample(PERMISSIONS, 3)
        granted = random.choice([fresh, of(old, role), of(old, random.choice(ROLES))]) or fresh
        facts |= {(role, right) for right in granted}
    for user in users:
        fresh = random.sample(roles, random.randint(1, 2))
        facts |= {(user, role) for role in random.choice([fresh, of(old, user, roles)]) or fresh}
    for file in random.sample(FILES, 4):
        holders = [user for user in users if of(old, user, (f"{file}1", f"{file}2"))]
        facts.add((random.choice(users + holders * 9), file + random.choice("1112")))
    return facts


def declare(cluster: Cluster, facts: Facts) -> dict[str, Any]:
    roles: dict[str, Any] = {}
    users: dict[str, Any] = {}
    for who, what in sorted(facts):
        if who in USERS:
            cluster.write(*(tokens := of(facts, who, TOKENS)))
            users[who] = {"roles": of(facts, who, ROLES), "token_files": [one[0] for one in tokens]}
        elif what == "admin":
            roles[who] = {"admin": True}
        else:
            namespace, level, key = what.split()
            spaces = roles.setdefault(who, {"namespaces": {}})["namespaces"]
            spaces.setdefault(namespace, {}).setdefault(level, []).append(key)
    return {"roles": roles, "users": users}


@dataclass
class Mistakes:
    """Damages a file that declares `new`, and collects the facts that it no longer decides."""

    random: Random
    file: dict[str, Any]
    old: Facts
    new: Facts
    unclear: Facts = field(default_factory=set)

    def in_role(self, name: str) -> None:
        role = self.file["roles"][name]
        namespace = self.random.choice([*role.get("namespaces", [""])])
        within = [right for right in PERMISSIONS if right.startswith(namespace)]
        match self.random.randrange(4 if namespace else 2):
            case 0:
                self.file["roles"][name] = {f"{key}s": value for key, value in role.items()}
                within = [*PERMISSIONS, "admin"]
            case 1:
                del self.file["roles"][name]
                within = [*PERMISSIONS, "admin"]
                self.unclear |= {fact for fact in self.new if fact[1] == name}
            case 2:
                role["namespaces"][namespace]["raed"] = []
            case 3:
                role["namespaces"]["typo"] = role["namespaces"].pop(namespace)
                within = [one for one in PERMISSIONS if one.split()[0] not in role["namespaces"]]
        self.unclear |= {*product([name], within)}

    def in_user(self, name: str, folder: Path) -> None:
        user = self.file["users"][name]
        match self.random.randrange(5 if user["token_files"] else 3):
            case 0:
                user["role"] = user.pop("roles")
                self.unclear |= {*product([name], self.file["roles"])}
            case 1:
                user["token_files"] = "a"
                self.unclear |= {*product([name], TOKENS)}
            case 2:
                self.new.remove((name, user["roles"].pop()))
                user["roles"].append("typo")
            case _:
                (folder / (missing := user["token_files"][0])).unlink()
                files = {token[0] for token in of(self.old, name, TOKENS)}
                replaced = set() if missing in files else files - {*user["token_files"]}
                self.unclear |= {(name, one) for one in TOKENS if one[0] in {missing, *replaced}}

    def bounds(self, faulty: set[str]) -> tuple[Facts, Facts]:
        """Return the rights that must exist afterward, and those that may exist."""
        clear, kept = self.new - self.unclear, self.old & self.unclear
        held = {what for _, what in kept if what in TOKENS}
        least = {fact for fact in clear if fact[1] not in held} | (kept & self.new)
        unlisted = [name for name, user in self.file["users"].items() if "roles" not in user]
        for role in {*ROLES} - self.file["roles"].keys():
            least -= {*product(unlisted, [role])}  # No valid part of the file names the role.
            kept |= {*product([role], of(self.old, role))}
            if (role, "admin") not in self.old:  # A mistake may hide that it was renamed.
                users = [one for one in USERS if faulty & {one, *of(self.new, one, ROLES)}]
                kept |= self.old & {*product(users, [role])}
        return rights(least), rights(clear | kept)


@pytest.mark.parametrize(
    "seeds",
    [
        range(20),
        *(pytest.param(range(20 + part, 400, 4), marks=pytest.mark.slow) for part in range(4)),
    ],
)
async def test_common_rights_stay_and_withdrawn_rights_end(leader: Cluster, seeds: range) -> None:
    for seed in seeds:
        random, leader.stored = Random(seed), AccessRules()
        options = random.choice([("", None), ("1", GRACE)])
        old = random_facts(random, set())
        assert not await leader.apply(*options, **declare(leader, old))
        assert (before := leader.rights()) == rights(old), seed

        new = random_facts(random, old)
        file = declare(leader, new)
        mistakes = Mistakes(random, file, old, {*new})
        faulty = random.sample([*file["roles"], *file["users"]], seed % 4)
        for name in faulty:
            mistakes.in_role(name) if name in ROLES else mistakes.in_user(name, leader.folder)
        least, most = mistakes.bounds({*faulty})
        failed = await leader.apply(*options, **file)
        assert failed or leader.rights() == rights(new), seed
        for step in leader.history:
            assert before & least <= step <= before | most, seed
        assert least <= (after := leader.rights()) <= most, seed
        assert (await leader.apply(*options, **file), leader.history) == (failed, []), seed

        assert not await leader.apply(*options, **declare(leader, new)), seed
        assert all(after & rights(new) <= step for step in leader.history), seed
        assert leader.rights() == rights(new), seed


WRITER, READER = ({"namespaces": {"default": {level: [""]}}} for level in ("write", "read"))


def shop(files: str = "a", role: str = "web", **roles: Any) -> dict[str, Any]:
    user = {"roles": [role], "token_files": [*files]}
    return {"roles": roles or {"web": WRITER}, "users": {"shop": user}}


@pytest.mark.parametrize(
    ("file", "may_write"),
    [
        (shop(role="web", apps=WRITER), True),
        (shop(role="typo", apps=WRITER), True),
        (shop(role="apps", apps={"namespaces": {"default": {"typo": [""]}}}), True),
        (shop(role="apps", apps={"namespaces": {"typo": {"write": [""]}}}), True),
        (shop(role="apps", apps={"namespaces": {"typo": {"read": [""]}}}), False),
        (shop(role="typo", reader=READER), False),
        (shop(role="typo", reader=READER, web=WRITER), False),
    ],
)
async def test_a_mistake_keeps_a_renamed_role_but_stops_no_demotion(
    leader: Cluster, file: dict[str, Any], may_write: bool
) -> None:
    leader.write("a1")
    await leader.apply(**shop())
    assert await leader.apply(**file)
    assert (("a1", "default write x") in leader.rights()) == may_write


@pytest.mark.parametrize(
    ("old", "roles", "may_write"),
    [
        (WRITER, {"apps": WRITER}, True),
        (WRITER, {"apps": READER}, False),
        ({"admin": True}, {"apps": READER}, False),
        ({"admin": True}, {"web": READER | {"comment": "demoted"}}, False),
    ],
)
async def test_unclear_roles_of_a_user_keep_no_right_that_has_left_the_file(
    leader: Cluster, old: object, roles: object, may_write: bool
) -> None:
    leader.write("a1")
    await leader.apply(**shop(web=old))
    users = {"shop": {"roles": "apps", "token_files": ["a"]}}
    for declared in ({"web": old}, roles, roles):
        assert await leader.apply(roles=declared, users=users)
    assert (("a1", "default write x") in leader.rights()) == may_write


@pytest.mark.parametrize("remove", [Path.unlink, lambda path: path.write_text("\n")])
async def test_a_missing_file_ends_its_token_after_the_grace_period(
    leader: Cluster, remove: Callable[[Path], None]
) -> None:
    for _ in range(2):  # The period begins again after the file has returned.
        leader.write("a1", "b1", "c1", "d1")
        assert not await leader.apply(**shop("abcd"))
        remove(leader.folder / "a")
        leader.write("b2")
        (leader.folder / "c").write_text("revoked")
        for revision, seconds in (("1", 1), ("2", GRACE - 1)):
            leader.now += seconds
            assert await leader.apply(revision, **shop("abc")) == {"users.shop"}
            assert leader.tokens() == {"a1", "b2"}
    leader.now += 1
    await leader.apply("2", **shop("abc"))
    assert leader.tokens() == {"b2"}


async def test_a_file_that_has_never_existed_revokes_nothing(leader: Cluster) -> None:
    leader.write("a1")
    await leader.apply(**shop("a"))
    for _ in range(3):
        leader.now += GRACE
        assert await leader.apply(**shop("b")) == {"users.shop"}
        assert leader.tokens() == {"a1"}
    leader.write("b1")
    assert not await leader.apply(**shop("b"))
    assert leader.tokens() == {"b1"}


async def test_a_run_begins_again_after_the_change_of_another_run(leader: Cluster) -> None:
    leader.write("a1", "b1")
    await leader.apply(**shop("a"))
    other, leader.stored = [leader.stored], AccessRules()

    def overtake(_: AccessChange) -> None:
        leader.stored = other.pop() if other else leader.stored

    leader.before_change = overtake
    assert not await leader.apply(**shop("b"))
    assert leader.tokens() == {"b1"}


async def test_a_refused_batch_renames_a_role_in_a_safe_order(leader: Cluster) -> None:
    def refuse(change: AccessChange) -> None:
        if change.HasField("batch"):
            raise InvalidArgument("the change is empty, or newer than this node")

    leader.before_change = refuse
    leader.write("a1")
    await leader.apply(**shop())
    assert not await leader.apply(**shop(role="apps", apps=WRITER))
    assert all(("a1", "default write x") in step for step in leader.history)
    assert "web" not in [role.name for role in leader.stored.roles]


async def test_the_record_of_version_0_6_is_still_valid(leader: Cluster) -> None:
    digests = b"051fffada673cee068624f4275c757148b190f627ae3b3b1"
    marks = [
        {"namespace": "managed-by", "prefix": one, "level": "READ"} for one in (digests, b"ops")
    ]
    leader.stored = AccessRules(roles=[{"name": "applied-by-ops", "permissions": marks}])
    leader.write("a1")
    assert not await leader.apply(**shop())
    assert (len(leader.stored.roles), len(leader.stored.users)) == (1, 0)  # All were skipped.


@pytest.mark.parametrize("revision", ["", "2"])
async def test_a_revoked_token_never_returns(leader: Cluster, revision: str) -> None:
    """The model is the declared tokens without those that a command has ever ended."""
    for seed in range(10):
        random, leader.stored, revoked = Random(seed), AccessRules(), set()
        facts: Facts = set()
        for _ in range(6):
            facts = random_facts(random, facts) if random.random() < 0.7 or not facts else facts
            assert not await leader.apply(revision, **declare(leader, facts)), seed
            assert leader.tokens() == {what for _, what in facts if what in TOKENS} - revoked, seed
            assert not {token for step in leader.history for token, _ in step} & revoked, seed
            if (held := leader.tokens()) and random.random() < 0.7:
                await leader.change(AccessChange(revoke_token=TOKENS[random.choice(sorted(held))]))
            elif not revision:
                await leader.change(
                    AccessChange(remove_user=random.choice(leader.stored.users).name)
                )
            revoked |= held - leader.tokens()


async def test_a_missing_file_brings_back_only_a_token_that_it_has_ended(leader: Cluster) -> None:
    leader.write("a1", "b1")
    await leader.apply(**shop("ab"))
    await leader.change(AccessChange(revoke_token=TOKENS["a1"]))
    for file in "ab":
        (leader.folder / file).unlink()
    for _ in range(3):
        leader.now += GRACE
        await leader.apply(**shop("ab"))
    assert leader.tokens() == set()
    leader.write("a1", "b1")
    assert not await leader.apply(**shop("ab"))
    assert leader.tokens() == {"b1"}


async def test_a_token_that_the_cluster_has_refused_is_not_revoked(leader: Cluster) -> None:
    def refuse(change: AccessChange) -> None:
        if change.HasField("batch") or change.HasField("add_tokens"):
            raise InvalidArgument("too large")

    leader.write("a1")
    leader.before_change = refuse
    assert await leader.apply(**shop()) == {"users.shop"}
    leader.before_change = lambda _: None
    assert not await leader.apply(**shop())
    assert leader.tokens() == {"a1"}


async def test_a_token_that_was_revoked_under_version_0_12_stays_revoked(leader: Cluster) -> None:
    files = b"files 65128eb814487b64:7837738c512d:0"
    marks = [{"namespace": "managed-by", "prefix": one, "level": "READ"} for one in (files, b"ops")]
    leader.stored = AccessRules(roles=[{"name": "applied-by-ops", "permissions": marks}])
    leader.write("a1", "b1")
    assert not await leader.apply(**shop("ab"))
    assert leader.tokens() == {"b1"}
