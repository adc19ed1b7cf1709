"""An overloaded leader collects writes and reads between its batches."""

from functools import partial

from kvorum_node.raft.messages import ReadIndexReply
from tests.support.driven_node import DrivenNode
from tests.support.raft_messages import accepted, heartbeat_reply, read_index_request, vote
from tools.support import commands


async def test_the_calls_of_a_pause_share_one_entry_and_one_read_round() -> None:
    async with DrivenNode(voters=5) as n1:
        n1.raft.campaign()
        for answer in (partial(vote, 1, pre=True), partial(vote, 1), partial(accepted, 1, 1)):
            for follower in (2, 3):
                n1.hear(answer(sender=follower))
            await n1.settle()
        n1.pause_seconds = lambda _: 3600
        await n1.tick()
        for follower in (2, 3, 4, 5):
            n1.submit(commands.put(b"k"))
            n1.hear(read_index_request(1, 7, sender=follower))
            await n1.settle()
        assert (n1.raft.log.last_index, n1.raft.role.reads.newest) == (1, 0)

        n1.group._end_pause()
        await n1.settle()
        assert (n1.raft.log.last_index, n1.raft.role.reads.newest) == (2, 1)

        for follower in (2, 3):  # Replies do not wait for the end of the next pause.
            n1.hear(heartbeat_reply(1, read_round=1, sender=follower))
        await n1.settle()
        assert [one.recipient for one in n1.sent if isinstance(one, ReadIndexReply)] == [2, 3, 4, 5]
