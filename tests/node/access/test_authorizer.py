"""Changed rules apply immediately, even to calls that were made before."""

import pytest

from kvorum._base.security.tokens import create_token
from kvorum.errors import PermissionDenied, Unauthenticated, Unavailable
from kvorum_node.access.authorizer import Authorizer, Caller, Credentials
from kvorum_node.group.newest_state import LeaderCatchUp
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.requests.message import Answer
from kvorumpb.v1.access_pb2 import AccessRules, Permission
from kvorumpb.v1.kv_pb2 import Call, Consistency
from tests.support.eventually import eventually
from tests.support.node.calls import ask, create_replies, error_of, execute, put
from tests.support.node.driven_node import DrivenNode


class State:
    """The rules in a state: a reader of "a"."""

    def __init__(self) -> None:
        self.token, stored = create_token()
        self.rules = AccessRules(
            enabled=True,
            roles=[{"name": "a", "permissions": [{"prefix": b"a", "level": Permission.READ}]}],
            users=[{"name": "web", "roles": ["a"], "tokens": [stored]}],
        )
        self.is_settled = True
        self.caught_up = 0
        self.authorizer = Authorizer(
            lambda: self.rules.SerializeToString(),  # noqa: PLW0108 - the rules are replaced
            now_ms=lambda: 0,
            catch_up=self._catch_up,
            is_settled=lambda: self.is_settled,
        )
        self.caller = Caller(self.authorizer, Credentials(self.token))

    async def _catch_up(self) -> None:
        self.caught_up += 1
        self.is_settled = True


async def test_a_read_is_checked_again_when_it_is_carried_out(dispatcher: Dispatcher) -> None:
    """A client can delay reading its replies until after it has lost its role."""
    await ask(dispatcher, put(1, b"a1"))
    state = State()
    answers: list[Answer] = []
    calls = [Call(id=1, get={"key": b"a1"}), Call(id=2, list={"prefix": b"a"})]
    dispatcher.dispatch(calls, answers.extend, caller=state.caller)
    await eventually(lambda: len(answers) == 2)
    assert [reply.HasField("error") for reply in create_replies(answers)] == [False, False]
    del state.rules.users[0].roles[:]
    state.authorizer.reload()
    for reply in create_replies(answers):
        assert isinstance(error_of(reply), PermissionDenied)
    del state.rules.users[:]
    state.authorizer.reload()
    for reply in create_replies(answers):
        assert isinstance(error_of(reply), Unauthenticated)


async def test_a_new_leader_does_not_use_old_rules() -> None:
    """The old rules may allow everything to everybody."""
    state = State()
    state.rules.enabled = False
    state.authorizer.reload()
    assert state.authorizer.is_open
    state.is_settled = False
    assert not state.authorizer.is_open
    await state.authorizer.admit(state.caller)
    assert state.caught_up == 1


async def test_calls_wait_until_a_new_leader_has_the_newest_rules(dispatcher: Dispatcher) -> None:
    """A refused client would look for another leader."""
    state = State()
    state.is_settled = False
    answers: list[Answer] = []
    dispatcher.dispatch([put(1, b"a1")], answers.extend, caller=state.caller)
    state.rules.enabled = False
    state.authorizer.reload()
    state.is_settled = True
    await eventually(lambda: len(answers) == 1)
    assert [reply.HasField("error") for reply in create_replies(answers)] == [False]


@pytest.mark.parametrize("has_newest_rules", [False, True])
async def test_a_node_that_was_elected_during_a_pause_does_not_write_with_old_rules(
    dispatcher: Dispatcher, monkeypatch: pytest.MonkeyPatch, has_newest_rules: bool
) -> None:
    """As a follower, it had not yet applied the entry that removed the user."""
    monkeypatch.setattr("kvorum_node.pacing.SLICE_SECONDS", 0.0)
    state = State()
    state.rules.roles[0].permissions[0].level = Permission.WRITE
    state.authorizer.reload()
    answers: list[Answer] = []
    dispatcher.dispatch([put(1, b"a1"), put(2, b"a2")], answers.extend, caller=state.caller)
    state.is_settled = has_newest_rules
    if has_newest_rules:
        del state.rules.users[:]
        state.authorizer.reload()
    await eventually(lambda: len(answers) == 2)
    assert [reply.HasField("error") for reply in create_replies(answers)] == [True, True]
    assert {type(error_of(reply)) for reply in create_replies(answers)} == {Unavailable}


async def test_a_follower_leaves_a_refusal_to_the_leader() -> None:
    """It may not know the newest permissions."""
    state = State()
    async with DrivenNode(voters=3) as node:
        calls = [
            Call(id=1, get={"key": b"b"}),
            Call(id=2, get={"key": b"b", "consistency": Consistency.STALE}),
            put(3, b"b"),
        ]
        replies = await execute(Dispatcher(node.group), calls, caller=state.caller)
    reasons = {reply.id: error_of(reply).reason for reply in replies}
    assert reasons == {1: "NO_LEADER", 2: "TOO_STALE", 3: "NO_LEADER"}


async def test_a_leader_has_the_newest_rules_after_an_entry_of_its_term() -> None:
    async with DrivenNode(voters=1) as node:
        catch_up = LeaderCatchUp(node.group)
        applied = node.group.machine.applied
        assert catch_up.is_complete() == (applied == 1)
        await eventually(catch_up.is_complete)
        assert node.group.machine.applied >= 1


def test_credentials_are_not_shown() -> None:
    token, _ = create_token()
    assert token not in repr(Credentials(token))
