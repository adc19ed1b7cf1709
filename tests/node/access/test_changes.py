"""Changes of users and roles: their results, and refused changes."""

from typing import Any

import pytest

from kvorum import limits
from kvorum._base.security.tokens import create_token
from kvorum.errors import AccessChangeRefused, InvalidArgument, LimitExceeded
from kvorum_node.access.changes import change_rules
from kvorumpb.v1.access_pb2 import AccessChange, AccessRules, Permission

NOW_MS = 1_000
READ = {"prefix": b"a", "level": Permission.READ}


def changed(
    rules: AccessRules, *changes: dict[str, Any], is_certified: bool = False
) -> AccessRules:
    for change in changes:
        rules = change_rules(
            rules, AccessChange(**change), now_ms=NOW_MS, is_certified=is_certified
        )
    return rules


def token(expire_time_ms: int = 0) -> dict[str, Any]:
    _, stored = create_token(expire_time_ms)
    return {"id": stored.id, "hash": stored.hash, "expire_time_ms": expire_time_ms}


@pytest.fixture
def rules() -> AccessRules:
    """Rules with an administrator who has a token, and a user without one."""
    return changed(
        AccessRules(),
        {"put_role": {"name": "boss", "administrator": True}},
        {"put_role": {"name": "app", "permissions": [READ]}},
        {"put_user": {"name": "ann", "roles": ["boss"]}},
        {"put_user": {"name": "web", "roles": ["app"]}},
        {"add_tokens": {"name": "ann", "tokens": [token()]}},
    )


def test_each_change_increases_the_version_and_keeps_the_old_rules(rules: AccessRules) -> None:
    version = rules.version
    after = changed(rules, {"remove_role": "app"})
    assert (rules.version, after.version) == (version, version + 1)
    assert [list(user.roles) for user in rules.users] == [["boss"], ["app"]]
    assert [list(user.roles) for user in after.users] == [["boss"], []]


def test_a_user_keeps_the_tokens_when_the_roles_change(rules: AccessRules) -> None:
    after = changed(rules, {"put_user": {"name": "ann", "roles": ["app", "app"]}})
    [ann] = [user for user in after.users if user.name == "ann"]
    assert (list(ann.roles), len(ann.tokens)) == (["app"], 1)


def test_expired_tokens_are_deleted_with_the_next_one(rules: AccessRules) -> None:
    first = {"add_tokens": {"name": "web", "tokens": [token(NOW_MS + 1)]}}
    with_token = changed(rules, first)
    later = AccessChange(add_tokens={"name": "web", "tokens": [token()]})
    after = change_rules(with_token, later, now_ms=NOW_MS + 1)
    [web] = [user for user in after.users if user.name == "web"]
    assert [one.expire_time_ms for one in web.tokens] == [0]


@pytest.mark.parametrize(
    "change",
    [
        {"remove_user": "ann"},
        {"remove_role": "boss"},
        {"put_role": {"name": "boss"}},
        {"put_user": {"name": "ann"}},
    ],
)
def test_the_last_administrator_stays(rules: AccessRules, change: dict[str, Any]) -> None:
    enabled = changed(rules, {"enabled": True})
    [[stored]] = [user.tokens for user in rules.users if user.name == "ann"]
    for one in (change, {"revoke_token": stored.id}):
        with pytest.raises(AccessChangeRefused, match="no administrator would be left"):
            changed(enabled, one)
        # The certificate of the caller still allows everything.
        assert changed(enabled, one, is_certified=True).enabled
        assert not changed(rules, one).enabled


def test_an_administrator_without_a_token_can_change_something(rules: AccessRules) -> None:
    """Ann uses a client certificate."""
    enabled = changed(rules, {"enabled": True})
    del enabled.users[0].tokens[:]
    assert len(changed(enabled, {"remove_role": "app"}).roles) == 1


def test_it_is_not_enabled_without_an_administrator() -> None:
    role = {"put_role": {"name": "boss", "administrator": True}}
    rules = changed(AccessRules(), role, {"put_user": {"name": "ann", "roles": ["boss"]}})
    with pytest.raises(AccessChangeRefused, match="no administrator would be left"):
        changed(rules, {"enabled": True})


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        ({}, InvalidArgument, "empty"),
        ({"put_role": {"name": ""}}, InvalidArgument, "is not a name for a role"),
        ({"put_user": {"name": "a b"}}, InvalidArgument, "is not a name for a user"),
        ({"put_user": {"name": "x" * 65}}, InvalidArgument, "is not a name for a user"),
        ({"put_user": {"name": "x", "roles": ["no"]}}, AccessChangeRefused, "no role 'no'"),
        ({"put_user": {"name": "x", "tokens": [token()]}}, InvalidArgument, "add_tokens"),
        ({"put_role": {"name": "x", "permissions": [{}]}}, InvalidArgument, "no level"),
        ({"remove_role": "no"}, AccessChangeRefused, "no role 'no'"),
        ({"remove_user": "no"}, AccessChangeRefused, "no user 'no'"),
        ({"revoke_token": "no"}, AccessChangeRefused, "no token like this"),
        ({"add_tokens": {"name": "no"}}, AccessChangeRefused, "no user 'no'"),
        ({"add_tokens": {"name": "web", "tokens": [{"id": "0" * 12}]}}, InvalidArgument, "hash"),
        ({"add_tokens": {"name": "web", "tokens": [token(1)]}}, InvalidArgument, "expired"),
    ],
)
def test_refused_changes(
    rules: AccessRules, change: dict[str, Any], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        changed(rules, change)


def test_the_limits(rules: AccessRules) -> None:
    many = AccessRules(
        roles=[{"name": f"r{number}"} for number in range(limits.MAX_ROLES)],
        users=[{"name": f"u{number}"} for number in range(limits.MAX_USERS)],
    )
    permissions = [READ] * (limits.MAX_ROLE_PERMISSIONS + 1)
    tokens = [token() for _ in range(limits.MAX_USER_TOKENS + 1)]
    long = {"prefix": b"x" * (limits.MAX_KEY_BYTES + 1), "level": Permission.READ}
    longest = [{"prefix": b"x" * limits.MAX_KEY_BYTES, "level": Permission.READ}] * 100
    large = changed(rules, {"put_role": {"name": "large", "permissions": longest}})
    for before, change, limit in (
        (many, {"put_role": {"name": "more"}}, "MAX_ROLES"),
        (many, {"put_user": {"name": "more"}}, "MAX_USERS"),
        (rules, {"put_role": {"name": "x", "permissions": permissions}}, "MAX_ROLE_PERMISSIONS"),
        (rules, {"put_role": {"name": "x", "permissions": [long]}}, "MAX_KEY_BYTES"),
        (large, {"put_role": {"name": "x", "permissions": longest}}, "MAX_ACCESS_BYTES"),
        (rules, {"add_tokens": {"name": "web", "tokens": tokens}}, "MAX_USER_TOKENS"),
    ):
        with pytest.raises(LimitExceeded) as refused:
            changed(before, change)
        assert refused.value.metadata["limit"] == limit


def test_a_role_is_replaced_completely_or_in_one_namespace() -> None:
    def put(*namespaces: str, only: str = "") -> dict[str, Any]:
        permissions = [{**READ, "namespace": name} for name in namespaces]
        return {"put_role": {"name": "r", "permissions": permissions}, "only_namespace": only}

    def stored(*changes: dict[str, Any]) -> list[str]:
        rules = changed(AccessRules(), put("default", "shop"), *changes)
        return sorted(permission.namespace for permission in rules.roles[0].permissions)

    assert stored() == ["", "shop"]
    assert stored(put("billing", only="billing")) == ["", "billing", "shop"]
    assert stored(put(only="default")) == ["shop"]
    assert stored(put("billing")) == ["billing"]
    for wrong in (put("cache/3"), put("@2"), put("", only="shop"), put(only="A B")):
        with pytest.raises(InvalidArgument):
            stored(wrong)


def test_a_batch_is_one_change_of_the_version_that_it_names(rules: AccessRules) -> None:
    rules = changed(rules, {"enabled": True})
    rename = [
        {"remove_user": "ann"},
        {"put_user": {"name": "anna", "roles": ["boss"]}},
        {"add_tokens": {"name": "anna", "tokens": rules.users[0].tokens}},
    ]
    after = changed(rules, {"batch": {"version": rules.version, "changes": rename}})
    assert [user.name for user in after.users] == ["web", "anna"]
    assert after.version == rules.version + 1
    for version, changes, refusal in (
        (rules.version - 1, rename, "have changed"),
        (rules.version, rename[:2], "no administrator would be left"),
        (rules.version, [{"enabled": False}], "cannot contain"),
        (rules.version, [{"batch": {}}], "cannot contain"),
    ):
        with pytest.raises((AccessChangeRefused, InvalidArgument), match=refusal):
            changed(rules, {"batch": {"version": version, "changes": changes}})
