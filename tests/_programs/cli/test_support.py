"""The commands for support staff: `kvorum rate-limit`, `kvorum session` and `kvorum cache`."""

import json

import pytest

from kvorum.patterns import sync
from kvorum.patterns.sessions import MAX_SESSION_PAGE

USER, DAY = "ann:[b] é", 86_400


@pytest.mark.parametrize("algorithm", ["sliding_log", "sliding_counter", "gcra"])
def test_a_reset_affects_only_its_limit_and_says_if_it_finds_nothing(place, algorithm):
    daily, hourly = (
        sync.RateLimiter(place.kv, algorithm, limit=2, window=window, algorithm=algorithm)
        for window in (DAY, 3600)
    )
    assert all([daily.check(USER, 2), hourly.check(USER)])
    named = (algorithm, USER, "--limit", "2", "--algorithm", algorithm, "--window")
    assert place("rate-limit", "show", *named, "1h").out.startswith("1 remaining, more in ")
    assert json.loads(place("rate-limit", "show", *named, "1h", "--json").out)["remaining"] == 1
    for command, status in (("show", 0), ("reset", 1)):
        ran = place("rate-limit", command, *named, "1m")
        assert (ran.status, "nothing is counted" in ran.err) == (status, True)
    assert place("rate-limit", "reset", *named, "1h").out == "reset\n"
    assert (daily.peek(USER).remaining, hourly.peek(USER).remaining) == (0, 2)


def test_delete_names_the_command_for_a_rate_limit(place):
    for arguments in (["rate_limit:api:ann"], ["--prefix", "rate_limit:"]):
        assert "kvorum rate-limit reset" in place("delete", *arguments).err


def test_sessions_are_listed_and_ended_without_showing_secrets(place):
    sessions, named = sync.SessionStore(place.kv, ttl=DAY, name="{web}"), (USER, "--name", "{web}")
    created = [sessions.create(USER, data={"a": "secret"}) for _ in range(MAX_SESSION_PAGE + 1)]
    (token, first), (others_token, other) = created[0], sessions.create("ann")
    listed, table = place("session", "list", *named, "--json"), place("session", "list", *named)
    ids = {row["id"] for row in json.loads(listed.out)["sessions"]}
    assert ids == {session.id for _, session in created} <= set(table.out.split())

    refused = [place("session", "end", *named, "--id", one) for one in (token, "", other.id)]
    assert [ran.status for ran in refused] == [2, 2, 1]
    printed = "".join(ran.out + ran.err for ran in (listed, table, *refused))
    assert not any(secret in printed for secret in (token[16:32], "secret"))

    assert place("session", "end", *named, "--id", first.id).out == "ended 1\n"
    assert sessions.get(token) is None
    assert json.loads(place("session", "end", *named, "--json").out) == {"ended": MAX_SESSION_PAGE}
    assert "no session was found" in place("session", "list", *named).err
    assert sessions.get(others_token) is not None


def test_tags_are_invalidated_only_in_a_cache_that_exists(place):
    cache = sync.Cache(place.kv, "{pages}", ttl=30 * DAY)
    for tag in (USER, "b", "c"):
        cache.set(tag, 1, tags=[tag])
    assert place("cache", "invalidate", "{pages}", USER, "b").out == "invalidated\n"
    assert [cache.get(tag) is None for tag in (USER, "b", "c")] == [True, True, False]
    assert place.kv.ttl("cache:{pages}:t:b") > 30 * DAY  # The entries of 0.5.0 rely on this.
    for _ in range(2):
        ran = place("cache", "invalidate", "{page}", "c")
        assert (ran.status, "is empty" in ran.err) == (1, True)
