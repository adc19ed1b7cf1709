"""`kvorum auth`, `role`, `user` and `token` against a node with TLS."""

import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from kvorum._programs.local_cluster.processes import free_ports
from kvorum.patterns.permissions import KINDS
from tests.support.command_line import Ran, kvorum
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.node.secured import Certificates, create_certificates

pytestmark = pytest.mark.slow

TOKEN = re.compile(r"kvorum_[0-9a-f]{12}_[\w-]{43}")


class Shell:
    """Commands with the variables that a user has set."""

    def __init__(self, address: str, certificates: Certificates) -> None:
        self.variables = {
            "KVORUM_TARGET": f"kvorum://{address}",
            "KVORUM_TLS_CA": str(certificates.tls().ca),
        }

    def run(self, *arguments: str, token: str = "") -> Ran:
        env = {**self.variables, "KVORUM_TOKEN": token}
        return kvorum(*arguments, env=env)

    def must(self, *arguments: str, token: str = "") -> str:
        ran = self.run(*arguments, token=token)
        assert ran.status == 0, ran.err
        return ran.out


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """Run commands against a node process without access control."""
    directory = tmp_path_factory.mktemp("secured")
    certificates = create_certificates(directory / "certs")
    port, peer_port = free_ports(2)
    address = f"127.0.0.1:{port}"
    files = [f"--{name.replace('_', '-')}={path}" for name, path in certificates.settings().items()]
    command = [
        *(sys.executable, "-m", "kvorum", "node", "n1", f"--cluster=n1={address}"),
        *(f"--data-dir={directory / 'n1'}", f"--listen={address}", f"--peer-port={peer_port}"),
        *files,
    ]
    with (directory / "log").open("wb") as log, subprocess.Popen(command, stderr=log) as process:
        shell = Shell(address, certificates)
        deadline = time.monotonic() + DEADLINE_SECONDS
        while shell.run("auth", "whoami").status != 0:
            assert time.monotonic() < deadline, (directory / "log").read_text()
            assert process.poll() is None, (directory / "log").read_text()
        yield shell
        process.terminate()


def test_from_no_users_to_access_control(shell: Shell, tmp_path: Path) -> None:
    refused = shell.run("auth", "enable")
    assert refused.status != 0
    assert "no administrator would be left" in refused.err
    assert shell.must("auth", "whoami") == "access control is disabled\n"

    root = (shell.must("auth", "enable", "--admin", "ann")).strip()
    assert TOKEN.fullmatch(root)
    assert shell.run("auth", "enable", token=root).err.endswith("administrators: ann\n")
    anonymous = shell.run("get", "a")
    assert anonymous.status != 0
    assert "requires a token" in anonymous.err
    anonymous = shell.run("user", "list")
    assert anonymous.status != 0
    assert "requires a token" in anonymous.err
    assert shell.must("auth", "whoami", token=root) == "ann (administrator)\n"

    shell.must("role", "set", "shop", "--write", "shop:", "--read", "rates:", token=root)
    shell.must("user", "add", "web", "--role", "shop", token=root)
    web = (shell.must("token", "add", "web", "--expires", "90d", token=root)).strip()
    shell.must("put", "shop:1", "1", token=web)
    assert shell.must("get", "shop:1", token=web).strip() == "1"
    forbidden = shell.run("put", "rates:1", "1", token=web)
    assert forbidden.status != 0
    assert "rates:1" in forbidden.err
    forbidden = shell.run("snapshot", "save", "-", token=web)
    assert forbidden.err == "error: only administrators may save snapshots\n"

    shell.must("namespace", "create", "other", token=root)
    assert " 0 B" not in shell.must("status", token=web)
    assert "denied" in shell.run("status", "--namespace", "other", token=web).out
    shell.must("namespace", "drop", "other", "--yes", token=root)

    roles = json.loads(shell.must("role", "list", "--json", token=root))
    assert {"name": "shop", "administrator": False, "read": ["rates:"], "write": ["shop:"]} in roles
    assert "write shop:*" in shell.must("role", "list", token=root)
    listed = shell.must("user", "list", "--json", token=root)
    assert web.rpartition("_")[2] not in listed
    [token] = next(one for one in json.loads(listed) if one["name"] == "web")["tokens"]
    assert token["id"] == web.split("_")[1]
    expires = datetime.fromisoformat(token["expires_at"]) - datetime.now(UTC)
    assert timedelta(days=89) < expires <= timedelta(days=90)
    assert token["id"] in shell.must("user", "list", token=root)

    shell.must("snapshot", "save", str(tmp_path / "snap"), token=root)
    place = ("--data-dir", str(tmp_path / "restored"), "--advertise", "127.0.0.1:7100")
    restored = kvorum("snapshot", "restore", str(tmp_path / "snap"), *place)
    assert "the node also needs --tls-ca" in restored.err
    assert "--tls-cert n1.crt --tls-key n1.key --peer-port 7101\n" in restored.out
    for_scripts = ("--data-dir", str(tmp_path / "again"), *place[2:], "--json")
    for ran in (restored, kvorum("snapshot", "restore", str(tmp_path / "snap"), *for_scripts)):
        assert "revoked later are valid again" in ran.err

    shell.must("token", "revoke", token["id"], token=root)
    revoked = shell.run("get", "shop:1", token=web)
    assert revoked.status != 0
    assert web not in revoked.err
    last = shell.run("user", "remove", "ann", token=root)
    assert last.status != 0
    assert "no administrator would be left" in last.err

    shell.must("role", "remove", "shop", token=root)
    shell.must("user", "remove", "web", token=root)
    shell.must("auth", "disable", token=root)
    assert shell.must("get", "shop:1").strip() == "1"


def test_a_role_gets_the_prefixes_of_patterns(shell: Shell) -> None:
    setting = ("role", "set", "mailer", "--pattern", "queue:mails", "--read-pattern", "flags")
    assert (
        shell.run(*setting).err == "role mailer: read flag:*; write queue:mails:*, queue.mails*\n"
    )
    role = json.loads(shell.must(*setting, "--write", "a:", "--write", "queue.mails", "--json"))
    assert (role["read"], role["write"]) == (["flag:"], ["a:", "queue.mails", "queue:mails:"])
    assert role in json.loads(shell.must("role", "list", "--json"))
    described = shell.must("role", "set", "--help")
    assert [kind for kind in KINDS if kind not in described] == []


def test_a_role_has_permissions_in_several_namespaces(shell: Shell) -> None:
    shell.must("role", "set", "many", "--read", "rates:")
    ran = shell.run("role", "set", "many", "--namespace", "shop", "--write", "")
    assert ran.err == "role many: in default: read rates:*; in shop: write *\n"
    billing = f"{shell.variables['KVORUM_TARGET']}/billing"
    shell.must("role", "set", "many", "--target", billing, "--read", "invoice:")
    shell.must("role", "set", "many")
    assert shell.must("role", "show", "many") == "in billing: read invoice:*\nin shop: write *\n"
    assert "in shop: write *" in shell.must("role", "list")
    role = json.loads(shell.must("role", "set", "many", "--namespace", "billing", "--json"))
    assert (role["read"], role["namespaces"]) == ([], {"shop": {"read": [], "write": [""]}})
    assert role == json.loads(shell.must("role", "show", "many", "--json"))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("user", "add", "web", "--role", "none"), "no role 'none'"),
        (("user", "add", "a b"), "is not a name for a user"),
        (("token", "add", "nobody"), "no user 'nobody'"),
        (("token", "add", "nobody", "--expires", "soon"), "soon"),
        (("token", "revoke", "123"), "no token like this"),
        (("role", "remove", "none"), "no role 'none'"),
        (("role", "show", "none"), "no role 'none'"),
        (
            ("role", "set", "a", "--namespace", "cache/3"),
            "is a partition: name the whole namespace",
        ),
        (("role", "set", "a", "--namespace", "shop", "--admin"), "in all namespaces"),
        (("role", "set", "a", "--pattern", "mails"), "no pattern 'mails': write KIND:NAME"),
    ],
)
def test_a_mistake_is_explained(shell: Shell, arguments: tuple[str, ...], message: str) -> None:
    ran = shell.run(*arguments)
    assert ran.status != 0
    assert message in ran.err
