"""Commits changes of the access rules, which are in the state of the default group."""

from collections.abc import Callable
from typing import Final

from kvorum.errors import Overloaded
from kvorum_node.group.group import Group
from kvorumpb.v1.access_pb2 import AccessRules
from kvorumpb.v1.command_pb2 import Command, CommandBatch, SetAccess

_ATTEMPTS: Final = 10
"""How often a change is tried. An attempt fails only if another change was committed first."""


async def update_rules(
    group: Group, change: Callable[[AccessRules], AccessRules], *, deadline: float
) -> None:
    """Commit the rules that `change` computes from the newest ones, if they have a new version.

    `change` may be called again with newer rules. Raises its errors, and those of a write.
    """
    for _ in range(_ATTEMPTS):
        await group.read(deadline=deadline)
        rules = AccessRules.FromString(group.machine.rules)
        changed = change(rules)
        if changed.version == rules.version:
            return
        command = SetAccess(previous_version=rules.version, rules=changed.SerializeToString())
        batch = CommandBatch(commands=[Command(set_access=command)])
        [result] = await group.submit(batch.SerializeToString(), 1, deadline=deadline)
        if result.succeeded:
            return
    raise Overloaded("other changes of the users and roles are in progress: try again")
