"""`kvorum certs`: from an empty directory to certificates that are renewed."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from kvorum._base.security import certificates
from tests.support.command_line import Ran, kvorum


def certs(directory: Path, *arguments: str) -> Ran:
    return kvorum("certs", *arguments, env={"KVORUM_CERTS_DIR": str(directory)})


def test_certificates_are_created_listed_and_renewed(tmp_path: Path) -> None:
    for arguments in (
        ("ca",),
        ("node", "n1", "h1", "10.0.0.1", "--days", "10"),
        ("client", "web"),
        ("admin", "ops"),
    ):
        ran = certs(tmp_path, *arguments)
        assert ran.status == 0, ran.err
        name = arguments[1] if len(arguments) > 1 else "ca"
        assert f"{name}.crt" in ran.out
        assert "valid until" in ran.out
    listed = {one["name"]: one for one in json.loads(certs(tmp_path, "list", "--json").out)}
    assert {name: one["kind"] for name, one in listed.items()} == {
        "kvorum CA": "ca",
        "n1": "node",
        "ops": "administrator",
        "web": "client",
    }
    assert listed["n1"]["hosts"] == ["h1", "10.0.0.1"]
    assert "10.0.0.1" in certs(tmp_path, "list").out

    renewed = certs(tmp_path, "renew", "--within-days", "30")
    assert renewed.out.count("valid until") == 1
    assert "n1.crt" in renewed.out
    [n1] = [one for one in json.loads(certs(tmp_path, "list", "--json").out) if one["name"] == "n1"]
    assert datetime.fromisoformat(n1["expires_at"]) > datetime.now(UTC) + timedelta(days=300)
    assert "no certificate expires within 30 days" in certs(tmp_path, "renew").err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("node", "n1", "h1"), "create it with `kvorum certs ca`"),
        (("list",), "create it with `kvorum certs ca`"),
        (("renew",), "create it with `kvorum certs ca`"),
        (("node", "n1"), "Missing argument"),
        (("client", "../web"), "is not a name for a certificate"),
        (("ca", "--days", "0"), "--days"),
    ],
)
def test_a_mistake_is_explained(tmp_path: Path, arguments: tuple[str, ...], message: str) -> None:
    ran = certs(tmp_path / "certs", *arguments)
    assert ran.status != 0
    assert message in ran.err
    assert not (tmp_path / "certs").exists()


def test_an_expired_ca_signs_nothing_until_it_is_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certs(tmp_path, "ca")
    monkeypatch.setattr(certificates, "_CLOCKS_DIFFER", timedelta(days=3))
    monkeypatch.setattr(certificates, "CA_DAYS", -1)
    certs(tmp_path, "renew", "--within-days", "4000")
    monkeypatch.setattr(certificates, "CA_DAYS", 1)
    ran = certs(tmp_path, "node", "n1", "h1")
    assert ran.status != 0
    assert "ca.crt expired at" in ran.err
    assert not (tmp_path / "n1.crt").exists()
    certs(tmp_path, "renew")
    assert certs(tmp_path, "node", "n1", "h1").status == 0


def test_a_ca_is_never_replaced(tmp_path: Path) -> None:
    certs(tmp_path, "ca")
    key = (tmp_path / "ca.key").read_bytes()
    ran = certs(tmp_path, "ca")
    assert ran.status != 0
    assert "has a CA already" in ran.err
    assert (tmp_path / "ca.key").read_bytes() == key
