"""Every alert rule is valid and documented. tests/kubernetes checks the metrics of the nodes."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest
import yaml

from tests.support.deploy import manifests
from tests.support.deploy.alerts import rules
from tests.support.deploy.manifests import Object
from tests.support.pages import joined

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/operations/monitoring.md"

KEPT = {"namespace", "pod", "job"}
"""Labels that the operator adds to all metrics of a node."""


needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool of the Debian package prometheus is missing"
)


@needs_promtool
def test_prometheus_accepts_the_rules(tmp_path: Path) -> None:
    [alerts] = manifests.read("components/monitoring/alerts.yaml")
    (tmp_path / "rules.json").write_text(json.dumps(alerts["spec"]))
    subprocess.run(["promtool", "check", "rules", tmp_path / "rules.json"], check=True)


def test_the_rules_select_existing_objects() -> None:
    """The operator names the job after the Service. kube-state-metrics exports `kube_*`."""
    text = " ".join(rule["expr"] for rule in rules())
    assert {*re.findall(r'\bjob="([^"]*)"', text)} == {"kvorum-peers"}
    [job] = manifests.read("components/backup/cronjob.yaml")
    assert {*re.findall(r'cronjob="([^"]*)"', text)} == {job["metadata"]["name"]}
    assert {*re.findall(r"\bkube_(\w+)", text)} == {
        *("cronjob_created", "cronjob_status_last_successful_time", "statefulset_replicas"),
        "deployment_status_replicas_available",
    }
    assert {rule["labels"]["severity"] for rule in rules()} == {"warning", "critical"}


@pytest.mark.parametrize("rule", rules(), ids=lambda rule: str(rule["alert"]))
def test_a_rule_uses_only_labels_of_its_result(rule: Object) -> None:
    """An aggregation keeps only the labels that it names."""
    text = " ".join(rule["annotations"].values())
    used = {*re.findall(r"\$labels\.(\w+)", text)}
    kept = {"namespace"} if rule["alert"] == "KvorumBackupMissing" else KEPT | {"peer"}
    kept |= {"deployment"} if "kube_deployment" in rule["expr"] else set()
    outer = re.match(r"\s*(?:sum|max|min|count) by \(([^)]*)\) \(", rule["expr"])
    if outer is not None and "group_right" not in rule["expr"]:
        kept = {label.strip() for label in outer[1].split(",")}
    assert used <= kept
    assert used


def test_each_alert_is_explained_with_its_delay() -> None:
    reference = (ROOT / "docs/reference/metrics.md").read_text()
    explained = re.findall(r"^\| `(Kvorum\w+)` \| (\w+) \|", reference, re.M)
    assert explained == [(rule["alert"], rule.get("for", "0m")) for rule in rules()]


def test_the_documented_command_creates_a_rule_file_for_prometheus(tmp_path: Path) -> None:
    [command] = re.findall(r"^ +(sed .*) > kvorum-alerts\.yml$", joined(PAGE.read_text()), re.M)
    file = subprocess.run(
        ["sh", "-c", command], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout
    assert [rule for group in yaml.safe_load(file)["groups"] for rule in group["rules"]] == rules()


UP, DOWN = "1x2000", "0x2000"
"""One sample a minute, for more than a day."""

MAJORITY_DOWN: Final[dict[str, tuple[dict[str, str], bool]]] = {
    "one node of three is down": (
        {"up-0": UP, "up-1": UP, "up-2": DOWN, "voters-0": "3x2000", "voters-1": "3x2000"},
        False,
    ),
    "two nodes of three are down": (
        {"up-0": UP, "up-1": DOWN, "up-2": DOWN, "voters-0": "3x2000"},
        True,
    ),
    "two pods of three are missing": ({"up-0": UP, "voters-0": "3x2000"}, True),
    "all nodes are down": ({"up-0": DOWN, "up-1": DOWN, "up-2": DOWN}, True),
    "all pods are missing": ({"pods": "3x2000"}, True),
    "all pods are missing on purpose": ({"pods": "0x2000"}, False),
    "three nodes wait for a cluster": ({"up-0": UP, "up-1": UP, "up-2": UP}, False),
    "one of three is down after scaling down from five": (
        {
            "up-0": UP,
            "up-1": UP,
            "up-2": DOWN,
            "voters-0": "5x1800 3x200",
            "voters-1": "5x1800 3x200",
        },
        False,
    ),
}
"""The series of samples, and whether the alert fires at the end."""

SERIES: Final = {
    "up": 'up{job="kvorum-peers", namespace="a", pod="kvorum-%s"}',
    "voters": 'kvorum_raft_voters{job="kvorum-peers", namespace="a", pod="kvorum-%s"}',
    "pods": 'kube_statefulset_replicas{statefulset="kvorum", namespace="a"}%s',
}


@needs_promtool
def test_the_loss_of_a_majority_is_reported(tmp_path: Path) -> None:
    """Prometheus itself evaluates the rule: also after a day, and after `scale-down.sh`."""
    tested = [rule for rule in rules() if rule["alert"] == "KvorumMajorityDown"]
    (tmp_path / "rules.json").write_text(json.dumps({"groups": [{"name": "a", "rules": tested}]}))
    labels = (
        'alertname="KvorumMajorityDown", alertstate="firing", namespace="a", severity="critical"'
    )
    alert = f"ALERTS{{{labels}}}"
    tests = [
        {
            "name": name,
            "interval": "1m",
            "input_series": [
                {"series": SERIES[kind] % ordinal, "values": values}
                for metric, values in series.items()
                for kind, _, ordinal in (metric.partition("-"),)
            ],
            "promql_expr_test": [
                {
                    "expr": alert,
                    "eval_time": "1990m",
                    "exp_samples": [{"labels": alert, "value": 1}] if fires else [],
                }
            ],
        }
        for name, (series, fires) in MAJORITY_DOWN.items()
    ]
    run_promtool(tmp_path, tests, interval="10m")


def run_promtool(directory: Path, tests: list[Object], interval: str = "1m") -> None:
    """The directory has the rules in rules.json. Prometheus evaluates them at this interval."""
    path = directory / "tests.json"
    content = {"rule_files": ["rules.json"], "evaluation_interval": interval, "tests": tests}
    path.write_text(json.dumps(content))
    ran = subprocess.run(
        ["promtool", "test", "rules", path], capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr


GROUPS: Final = """
    has_leader       default/  0  0x90
    has_leader       shop/     0  0x90
    has_leader       shop/     1  1x90
    has_leader       cache/0   0  1x90
    has_leader       cache/1   0  0x90
    replicas_wanted  shop/     0  3x90
    replicas_active  shop/     0  1x90
    replicas_wanted  shop/     1  3x90
    replicas_active  shop/     1  3x90
    replicas_wanted  cache/1   0  3x90
    replicas_active  cache/1   0  2x90
    quota_bytes      shop/     0  0x90
    size_bytes       shop/     0  90x90
    quota_bytes      cache/0   0  100x90
    size_bytes       cache/0   0  10x90
    quota_bytes      cache/1   0  100x90
    size_bytes       cache/1   0  81x90
    replicas_moving  shop/     0  1x40 0x1 1x47
    replicas_moving  cache/1   0  1x90
    is_leader        shop/     0  0x90
    is_leader        cache/0   0  1x90
    verification_lag_seconds  shop/    0  200000x90
    verification_lag_seconds  cache/0  0  200000x90
"""
"""Metric, group, pod and samples. The pod 0 is disconnected from the healthy namespace `shop`."""


@needs_promtool
def test_only_the_namespace_with_problems_is_reported(tmp_path: Path) -> None:
    tested = [rule for rule in rules() if "kvorum_namespace" in rule["expr"]]
    (tmp_path / "rules.json").write_text(json.dumps({"groups": [{"name": "a", "rules": tested}]}))
    series = [
        {
            "series": f'kvorum_namespace_{metric}{{namespace="a", pod="{pod}",'
            f' kvorum_namespace="{name}", partition="{partition}"}}',
            "values": values,
        }
        for metric, name, partition, pod, values in re.findall(
            r"(\w+) +(\w+)/(\d?) +(\d) +(.+)", GROUPS
        )
    ]
    firing = {
        "expr": 'count by (kvorum_namespace) (ALERTS{alertstate="firing"})',
        "eval_time": "85m",
        "exp_samples": [{"labels": '{kvorum_namespace="cache"}', "value": 5}],
    }
    run_promtool(
        tmp_path, [{"interval": "1m", "input_series": series, "promql_expr_test": [firing]}]
    )


@needs_promtool
@pytest.mark.parametrize(
    ("alert", "metric", "lasting", "brief"),
    [
        ("KvorumNodeProblem", 'kvorum_server_problems{member="%s"}', "1x15", "_x15 1"),
        (
            "KvorumNodeOverloaded",
            'kvorum_server_load_ratio{member="%s"}',
            "1x10 0.7 stale 1x2",
            "0.8x10 1x4",
        ),
        (
            "KvorumNodeOverloaded",
            'kvorum_server_cpu_wait_seconds_total{member="%s"}',
            "0+55x15",
            "0+10x12 180+60x2",
        ),
        (
            "KvorumDeclarationNotApplied",
            'kube_deployment_status_replicas_available{deployment="kvorum-apply", member="%s"}',
            "1x12 0x2",  # The token of a missing Secret has three minutes left.
            "0x12 1 0x1",
        ),
    ],
)
def test_only_a_lasting_problem_is_reported(
    tmp_path: Path, alert: str, metric: str, lasting: str, brief: str
) -> None:
    tested = [rule for rule in rules() if rule["alert"] == alert]
    (tmp_path / "rules.json").write_text(json.dumps({"groups": [{"name": "a", "rules": tested}]}))
    series = [
        {"series": metric % "a", "values": lasting},
        {"series": metric % "b", "values": brief},
    ]
    firing = {
        "expr": 'count by (member) (ALERTS{alertstate="firing"})',
        "eval_time": "15m",
        "exp_samples": [{"labels": '{member="a"}', "value": 1}],
    }
    run_promtool(
        tmp_path, [{"interval": "1m", "input_series": series, "promql_expr_test": [firing]}]
    )


SLOW_CATCH_UP: Final = {
    'kvorum_raft_commit_index{namespace="a", pod="0"}': "90000x90",
    'kvorum_raft_applied_index{namespace="a", pod="1"}': "5x90",
    'kvorum_server_member{namespace="a", pod="1", member="n4"}': "1x90",
    'kvorum_server_problems{namespace="a", pod="1", member="n4", kind="lagging"}': "1x90",
    'kvorum_server_problems{namespace="a", pod="1", member="n4", kind="slow_disk"}': "1x90",
    'kvorum_namespace_replicas_moving{namespace="a", kvorum_namespace="shop"}': "1x90",
    'kvorum_namespace_replicas_active{namespace="a", kvorum_namespace="shop"}': "2x90",
    'kvorum_namespace_replicas_wanted{namespace="a", kvorum_namespace="shop"}': "3x90",
}
WITHOUT_PROGRESS: Final = {"NodeBehind": 1, "MoveStuck": 1, "NamespaceTooFewReplicas": 1}


@needs_promtool
@pytest.mark.parametrize(
    ("transfer", "alerts"),
    [
        ({"advancing": "1x90"}, {"NodeProblem": 1}),
        ({}, WITHOUT_PROGRESS | {"NodeProblem": 2}),
        (
            {"advancing": "0x90", "obstacle": "1x90"},
            WITHOUT_PROGRESS | {"NodeProblem": 2, "CannotCatchUp": 1},
        ),
        (
            {"advancing": "1x78 0x11", "obstacle": "_x79 1x11"},
            {"NodeProblem": 2, "CannotCatchUp": 1},
        ),
    ],
    ids=["advances", "old nodes", "never advances", "stops"],
)
def test_a_long_transfer_is_reported_only_without_progress(
    tmp_path: Path, transfer: dict[str, str], alerts: dict[str, int]
) -> None:
    (tmp_path / "rules.json").write_text(json.dumps({"groups": [{"name": "a", "rules": rules()}]}))
    labels = 'namespace="a", pod="0", member="n4", kvorum_namespace'
    series = SLOW_CATCH_UP | {
        f'kvorum_namespace_transfer_{metric}{{{labels}="{name}"}}': values
        for metric, values in transfer.items()
        for name in ("default", "shop")
    }
    firing = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "85m",
        "exp_samples": [
            {"labels": f'{{alertname="Kvorum{name}"}}', "value": count}
            for name, count in alerts.items()
        ],
    }
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    run_promtool(
        tmp_path, [{"interval": "1m", "input_series": inputs, "promql_expr_test": [firing]}]
    )
