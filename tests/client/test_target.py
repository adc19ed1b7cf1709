"""Which targets `open` accepts, and the error messages for others."""

from pathlib import Path

import pytest

import kvorum
from kvorum import InvalidTarget
from kvorum._calls.target import Cluster, Directory, Memory, parse_target


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("memory:", Memory()),
        ("./data", Directory(Path("data"))),
        ("/var/lib/app", Directory(Path("/var/lib/app"))),
        ("./data:1", Directory(Path("data:1"))),
        (Path("data:1"), Directory(Path("data:1"))),
        ("./data\r\n", Directory(Path("data"))),
        ("kvorum://h1:1\r", Cluster(("h1:1",))),
        ("./data:old", Directory(Path("data:old"))),
        ("../data:1", Directory(Path("../data:1"))),
        (".", Directory(Path())),
        ("C:\\data", Directory(Path("C:\\data"))),
        (Path("x"), Directory(Path("x"))),
        ("kvorum://h1", Cluster(("h1:7100",))),
        ("kvorum://h1:1,h2,h3:65535", Cluster(("h1:1", "h2:7100", "h3:65535"))),
        ("kvorum://10.0.0.1:7101", Cluster(("10.0.0.1:7101",))),
        ("kvorum://[::1]:7101,[fe80::1]", Cluster(("[::1]:7101", "[fe80::1]:7100"))),
        ("kvorum://h1,h1:7100", Cluster(("h1:7100",))),
        ("kvorum://node-1.kv_svc.local.", Cluster(("node-1.kv_svc.local.:7100",))),
    ],
)
def test_accepts(text: str | Path, target: object) -> None:
    assert parse_target(text) == target


@pytest.mark.parametrize(
    ("text", "addresses"),
    [
        ("127.0.0.1:7101", ("127.0.0.1:7101",)),
        ("localhost:7101", ("localhost:7101",)),
        ("localhost:7101/", ("localhost:7101",)),
        ("h1:7101\n", ("h1:7101",)),
        ("h1:1,h2:2", ("h1:1", "h2:2")),
        ("h1,h2", ("h1:7100", "h2:7100")),
        ("[::1]:7101", ("[::1]:7101",)),
        ("127.0.0.1", ("127.0.0.1:7100",)),
        ("localhost", ("localhost:7100",)),
    ],
)
def test_addresses_without_a_scheme_are_a_cluster(text: str, addresses: tuple[str, ...]) -> None:
    """Otherwise a directory with this name would receive the writes for the cluster."""
    assert parse_target(text) == Cluster(addresses)


@pytest.mark.parametrize("text", ["memory", ":memory:", "Memory:", "MEMORY"])
def test_other_spellings_of_memory_are_refused_with_the_right_one(text: str) -> None:
    with pytest.raises(InvalidTarget, match='give "memory:" for a store in memory'):
        kvorum.open(text)


def test_an_address_that_is_also_a_directory_is_ambiguous(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program that has stored data there must not silently get an empty cluster instead."""
    monkeypatch.chdir(tmp_path)
    Path("data:1").mkdir()
    with pytest.raises(InvalidTarget, match=r'"kvorum://data:1" for the cluster, or "\./data:1"'):
        kvorum.open("data:1")
    assert parse_target("./data:1") == Directory(Path("data:1"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "the target is empty"),
        (None, "not NoneType"),
        (b"memory:", "not bytes"),
        ("memory:x", 'nothing may follow "memory:"'),
        ("kvorum:h1", 'lacks the "//"'),
        ("http://h1", "unknown scheme 'http'"),
        ("kvorum://", "names no host"),
        ("kvorum://h1,,h2", "empty entry"),
        ("kvorum://h1,", "empty entry"),
        ("kvorum://:7100", "no host before its port"),
        ("kvorum://h1:", "the port ''"),
        ("kvorum://h1:0", "the port '0'"),
        ("kvorum://h1:65536", "the port '65536'"),
        ("kvorum://h1:x", "the port 'x'"),
        ("kvorum://h1:-1", "the port '-1'"),
        ("kvorum://h1:७१००", "the port"),
        ("kvorum://::1", "write an IPv6 address as"),
        ("kvorum://[::1", "'\\[' without '\\]'"),
        ("kvorum://[::1]7100", "where only ':port' is allowed"),
        ("kvorum://[h1]:7100", "not a host name or an address"),
        ("kvorum://h 1", "not a host name or an address"),
        ("kvorum://h1/Shop", "the path of a kvorum:// target is a namespace"),
        ("kvorum://h1/cache/x", "does not name a partition"),
        ("kvorum:///shop", "names no host"),
        ("kvorum://h1?x=1", "has no query"),
        ("kvorum://h1#x", "has no fragment"),
        ("da\0ta", "null character"),
        ("h1:1,,h2", "empty entry.*a directory needs ./ before its name"),
        ("h1:99999", "the port '99999'"),
        ("localhost:7101/db", 'give "kvorum://localhost:7101/db" for a namespace'),
        ("kv:7100/shop", 'give "kvorum://kv:7100/shop" for a namespace'),
        ("h1,h2/shop", 'give "kvorum://h1,h2/shop" for a namespace'),
        ("~no-such-user/shop", "names no home directory"),
        (Path("kvorum://h1:7100"), "give the target of a cluster as a str"),
        ("::1:7101", "write an IPv6 address as"),
    ],
)
def test_refuses_and_says_why(text: str, message: str) -> None:
    with pytest.raises(InvalidTarget, match=message):
        kvorum.open(text)


@pytest.mark.parametrize(
    "target",
    ["kvorum://me:hunter2@h1:7100", "me:hunter2@h1:7100", "me:hunter2@h1", "'redis://:hunter2@h1'"],
)
def test_a_password_is_refused_without_repeating_it(target: str) -> None:
    with pytest.raises(InvalidTarget) as caught:
        parse_target(target)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("timeout", [0, -1, float("inf"), float("nan"), "5"])
def test_a_timeout_is_a_positive_number(timeout: float) -> None:
    with pytest.raises(kvorum.InvalidArgument, match="timeout"):
        kvorum.open("memory:", timeout=timeout)


def test_the_value_type_is_known() -> None:
    with pytest.raises(kvorum.InvalidArgument, match=r'type must be "json", .*, not \'xml\''):
        kvorum.open("memory:", type="xml")  # type: ignore[arg-type]  # what is tested


@pytest.mark.parametrize(
    "name", ["kvorum", "kvorum.shop.svc.cluster.invalid", "data:old", "kv/shop"]
)
def test_a_text_that_does_not_begin_like_a_path_is_a_directory_only_if_it_exists(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(InvalidTarget, match=f'"kvorum://{name}" for a cluster, or "./{name}"'):
        parse_target(name)
    for target in f"./{name}", Path(name):
        assert parse_target(target) == Directory(Path(name))
    Path(name).mkdir(parents=True)
    assert parse_target(name) == Directory(Path(name))


@pytest.mark.parametrize(
    "text",
    [
        '"kvorum://h1:7100"',
        "'kvorum://h1,h2/shop'",
        '"h1:7100"',
        '"./data"',
        " kvorum://h1:7100",
        " ./data",
        "\ufeffkvorum://h1",
        "KVORUM_TARGET=kvorum://h1",
        "kv:7100/shop",
    ],
)
def test_a_damaged_target_is_refused_even_if_it_has_once_created_a_directory(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for _ in range(2):
        with pytest.raises(InvalidTarget, match="kvorum://"):
            parse_target(text)
        Path(text).mkdir(parents=True, exist_ok=True)
    assert parse_target(f"./{text}") == Directory(Path(text))


def test_a_tilde_is_the_home_directory_unless_a_store_has_taken_it_literally(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    targets = "~/shop", Path("~/shop")
    assert {parse_target(one) for one in targets} == {Directory(tmp_path / "home/shop")}
    Path("~/shop").mkdir(parents=True)
    for target in targets:
        with pytest.raises(InvalidTarget, match="has a folder '~'"):
            parse_target(target)
    assert parse_target("./~/shop") == Directory(tmp_path / "~/shop")
