"""Runs the scripts of deploy/kubernetes, the backup job and failures, with kubectl and real nodes.

These tests are in one file, because each file starts its own control plane and cluster.
"""

import base64
import json
import os
import re
import shlex
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum_node.bootstrap import new_cluster
from kvorum_node.process.server import NOT_TO_BE_RESTARTED
from kvorum_node.raft.types import NodeId
from tests.kubernetes.cluster import PROD, Cluster
from tests.support.deploy import alerts
from tests.support.deploy.manifests import documented, documented_hosts, read
from tests.support.node.metrics import exposed_names
from tests.support.polling import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

UPDATE = f"update.sh {PROD}"
PODS = int(os.environ.get("KUBERNETES_PODS", "5"))
"""The size to which the cluster grows: up to nine."""


# Separate clusters. They are first, because the shared cluster would run idle meanwhile.


def test_the_overlay_dev_needs_no_script(in_namespace: Callable[[str], Cluster]) -> None:
    dev = in_namespace("dev")
    dev.plane.must(documented("overlays/dev"))
    assert dev.kubectl("exec kvorum-0 -- kvorum get greeting").strip() == '"hello"'
    assert dev.voters() == {0: "n1"}

    overlay = "deploy/kubernetes/overlays/dev"
    dev.plane.must(f"cp -r {overlay} {overlay}-bad; sed -i s/=text/=never/ {overlay}-bad/kust*")
    dev.kubectl(f"apply --kustomize {overlay}-bad")
    assert dev.until_crashing(0) == 2
    dev.script(f"update.sh {overlay}")
    assert dev.kubectl("exec kvorum-0 -- kvorum get greeting").strip() == '"hello"'
    dev.kubectl("delete statefulset kvorum")


def test_the_component_automatic_start_needs_no_script(
    in_namespace: Callable[[str], Cluster],
) -> None:
    auto = in_namespace("auto")
    overlay = auto.plane.directory / "deploy/kubernetes/overlays/auto"
    overlay.mkdir()
    (overlay / "kustomization.yaml").write_text(
        "resources: [../prod]\ncomponents: [../../components/automatic-start]\n"
    )
    auto.plane.must("kubectl create namespace auto")
    auto.plane.must("kvorum certs ca --dir auto")
    auto.plane.must(f"kvorum certs node tls {shlex.join(documented_hosts('auto'))} --dir auto")
    files = "auto/ca.crt,auto/tls.crt,auto/tls.key"
    auto.kubectl(f"create secret generic kvorum-certificates --from-file {files}")
    auto.kubectl(f"apply --kustomize {overlay}")
    auto.until_complete()
    stranger = "exec kvorum-1 -- env -u KVORUM_TLS_CERT -u KVORUM_TLS_KEY kvorum get a"
    assert "requires a token" in auto.plane.run(f"kubectl --namespace auto {stranger}").stderr

    auto.kubectl("create job --from cronjob/kvorum-backup now")
    auto.kubectl("wait --for=condition=Complete --timeout=120s job/now")
    assert list(auto.volume("kvorum-backups").glob("*.snapshot"))
    # Nothing enforces the network policy here.
    rule = json.loads(auto.kubectl("get networkpolicy kvorum --output json"))["spec"]["ingress"][-1]
    labels = auto.get("pods?labelSelector=job-name=now")["items"][0]["metadata"]["labels"]
    assert rule["from"][0]["podSelector"]["matchLabels"].items() <= labels.items()
    assert rule["ports"] == [{"port": "peer", "protocol": "TCP"}]

    # After the loss of all volumes, the nodes wait, even if the overlay is applied again.
    assert auto.get("pods/kvorum-permit")["status"]["phase"] == "Succeeded"
    auto.kubectl("delete statefulset kvorum")
    nodes = "--selector app.kubernetes.io/component=node"
    auto.kubectl(f"delete pods {nodes} --force --grace-period 0")
    auto.kubectl("delete pvc data-kvorum-0 data-kvorum-1 data-kvorum-2")
    before = len(auto.log(0))
    auto.kubectl(f"apply --kustomize {overlay}")
    wait_for(lambda: "creates an empty one only while" in auto.log(0)[before:])
    auto.kubectl("delete statefulset kvorum")


def test_init_needs_all_pods_and_no_old_volume(in_namespace: Callable[[str], Cluster]) -> None:
    """The base has no TLS, so it needs `insecure`."""
    new = in_namespace("new")
    new.plane.must("kubectl create namespace new")
    new.plane.must("""
        cp -r deploy/kubernetes/base deploy/kubernetes/open
        echo KVORUM_INSECURE=on >>deploy/kubernetes/open/settings.env
    """)
    new.kubectl("apply --kustomize deploy/kubernetes/open")
    new.kubectl("scale statefulset kvorum --replicas=2")
    with new.down(1):
        wait_for(lambda: new.container(0).get("containerID"))
        refusal = new.refusal("init.sh", timeout_seconds=2)
        assert "kvorum-1 does not run. All pods must run" in refusal
    assert new.ready() == []
    new.kubectl("scale statefulset kvorum --replicas=1")
    assert "data-kvorum-1 belongs to an earlier cluster" in new.refusal("init.sh")
    new.kubectl("delete persistentvolumeclaim data-kvorum-1")

    # The script waits for a pod whose image is still being fetched.
    output = new.plane.directory / "init.log"
    output.touch()
    with ThreadPoolExecutor(1) as beside, new.down(0):
        init = beside.submit(new.script, f"init.sh 2>{output}")
        wait_for(lambda: "kvorum-0 does not run yet" in output.read_text())
    init.result()
    assert new.voters() == {0: "n1"}
    new.kubectl("delete statefulset kvorum")


# The scripts, with the shared cluster.


def test_init_reports_each_voter_and_hides_the_token(first_start: tuple[Cluster, str]) -> None:
    cluster, said = first_start
    assert [said.count(f"kvorum-{ordinal} is n") for ordinal in range(3)] == [1, 1, 1]
    assert "kvorum node" not in said  # the instructions of `kvorum init`
    assert "values above" not in said
    assert "error" not in said  # errors are expected until there is a leader
    token = base64.b64decode(cluster.get("secrets/kvorum-admin")["data"]["token"]).decode()
    assert token.startswith("kvorum_")
    assert token not in said


def test_a_caller_without_credentials_is_refused(cluster: Cluster) -> None:
    """The command runs outside of the network namespaces of the pods."""
    target = f"{cluster.pods()[0]['status']['podIP']}:7100"
    variables = "KVORUM_TLS_CA=certs/ca.crt KVORUM_TLS_SERVER_NAME=kvorum"
    ran = cluster.plane.run(f"{variables} kvorum get key --target {target}")
    assert "requires a token" in ran.stderr


def test_prometheus_gets_the_metrics_of_the_alerts(cluster: Cluster) -> None:
    pod = cluster.pods()[0]
    [container] = pod["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    monitor, _ = read("components/monitoring/service-monitor.yaml")  # of nodes, and of gateways
    [endpoint] = monitor["spec"]["endpoints"]
    url = f"http://{pod['status']['podIP']}:{ports[endpoint['port']]}{endpoint['path']}"
    assert alerts.metrics() - exposed_names(cluster.plane.must(f"curl -s {url}")) == set()


def test_the_gateways_for_etcd_start_as_documented(cluster: Cluster) -> None:
    cluster.plane.must(documented("overlays/prod-etcd"))
    gateways = "app.kubernetes.io/component=etcd"
    wait_for(lambda: cluster.get("deployments/kvorum-etcd")["status"].get("readyReplicas") == 2)
    ip = cluster.get(f"pods?labelSelector={gateways}")["items"][0]["status"]["podIP"]
    token = base64.b64decode(cluster.get("secrets/kvorum-admin")["data"]["token"]).decode()
    tls = f"--cacert gateway/ca.crt --resolve kvorum-etcd:2381:{ip} https://kvorum-etcd:2381"
    put = f"""curl -s {tls}/v3/kv/put -d '{{"key": "YQ=="}}'"""
    assert "user name is empty" in cluster.plane.must(put)
    assert '"revision":"2"' in cluster.plane.must(f"{put} -H 'Authorization: {token}'")
    members = cluster.plane.must(f"curl -s {tls}/v3/cluster/member/list -d {{}}")
    assert "https://kvorum-etcd.kvorum.svc:2381" in members
    assert "kvorum_etcd_has_leader 1" in cluster.plane.must(f"curl -s http://{ip}:7180/metrics")
    cluster.kubectl(f"delete deployment,service,networkpolicy,poddisruptionbudget -l {gateways}")
    cluster.kubectl("exec kvorum-0 -- kvorum namespace drop etcd --yes")


@pytest.mark.parametrize(
    ("call", "told"),
    [
        ("init.sh", "kvorum-0 already belongs to a cluster: no new cluster is created"),
        ("restore.sh kubeconfig", "kvorum-0 already belongs to a cluster"),
        ("scale-up.sh 2", "there are already 3 nodes: use scale-down.sh"),
        ("scale-down.sh 4", "there are only 3 nodes: use scale-up.sh"),
        ("update.sh deploy/kubernetes/overlays/dev", "updates to statefulset spec"),
    ],
)
def test_a_call_that_does_not_fit_is_refused(cluster: Cluster, call: str, told: str) -> None:
    assert told in cluster.refusal(call)


def is_spread(cluster: Cluster, pods: int) -> bool:
    """Whether all pods have replicas, and each group is in three zones."""
    groups = cluster.placement()
    places = {(f"machine-{ordinal}", f"zone-{ordinal % 3}") for ordinal in range(pods)}
    used = {place for group in groups for place in group}
    return used == places and all(len({zone for _, zone in group}) == 3 for group in groups)


def test_a_cluster_grows_and_shrinks(cluster: Cluster) -> None:
    with cluster.clients():
        said = cluster.script(f"scale-up.sh {PODS}")
        assert sorted(cluster.voters()) == list(range(PODS))
        # One at a time: the fifth pod is created when the fourth is a voter.
        assert re.search(r"kvorum-3 is n\d+, a voter.*kvorum-4 is", said, re.S)
        assert said.count("statefulset.apps/kvorum scaled") == PODS - 3
        wait_for(lambda: is_spread(cluster, PODS))
        said = cluster.script("scale-down.sh 3")
        assert sorted(cluster.voters()) == sorted(cluster.pods()) == [0, 1, 2]
        assert is_spread(cluster, 3)
    assert "kubectl delete persistentvolumeclaim data-kvorum-4" in said
    assert "kubectl delete persistentvolumeclaim data-kvorum-3" in cluster.refusal("scale-up.sh 4")
    claims = " ".join(f"data-kvorum-{ordinal}" for ordinal in range(3, PODS))
    cluster.kubectl(f"delete persistentvolumeclaims {claims}")


def test_an_interrupted_script_can_be_run_again(cluster: Cluster) -> None:
    cluster.kubectl("scale statefulset kvorum --replicas=4")
    assert "the same as 3 nodes: use an odd number" in cluster.script("scale-up.sh 4")
    name = cluster.voters()[3]
    assert "there are 4 nodes, but" in cluster.refusal(UPDATE)

    # A member that has only lost its pod continues with its volume.
    cluster.kubectl("scale statefulset kvorum --replicas=3")
    cluster.kubectl("wait --for=delete pod/kvorum-3 --timeout=120s")
    assert f"kvorum-3 is {name}, a voter" in cluster.script("scale-up.sh 4")
    wait_for(lambda: 3 in cluster.ready())

    # The member is removed, but its container is still restarted. It must not join again.
    cluster.kubectl(f"exec kvorum-0 -- kvorum member remove {name}")
    assert cluster.until_crashing(3) == NOT_TO_BE_RESTARTED
    assert f"{name} was removed from the cluster" in cluster.log(3)
    cluster.script("scale-down.sh 3")
    assert sorted(cluster.voters()) == sorted(cluster.pods()) == [0, 1, 2]
    cluster.kubectl("delete persistentvolumeclaim data-kvorum-3")


def test_a_change_that_endangers_the_quorum_is_refused(cluster: Cluster) -> None:
    """If one of three nodes is down, the other two are a majority. One of two nodes is not."""
    with cluster.down(1):
        wait_for(cluster.voters_now)
        assert "without it, no majority would answer" in cluster.refusal("scale-down.sh 2")
        assert "other nodes do not answer: kvorum-1." in cluster.refusal(UPDATE)
        with cluster.down(0):
            wait_for(lambda: not cluster.voters_now())
            assert "no leader answers" in cluster.refusal("scale-down.sh 2")


def test_an_update_replaces_all_pods(cluster: Cluster) -> None:
    voters, pods = cluster.voters(), cluster.pods()
    # The setting stays. Otherwise, the next update would replace all pods again.
    cluster.settings.write_text(f"{cluster.settings.read_text()}KVORUM_HISTORY_SECONDS=7200\n")
    with cluster.clients():
        cluster.script(UPDATE)
        for ordinal, pod in cluster.pods().items():
            assert pod["status"]["podIP"] != pods[ordinal]["status"]["podIP"]
    assert "KVORUM_HISTORY_SECONDS=7200" in cluster.kubectl("exec kvorum-0 -- env")
    assert cluster.voters() == voters


def uids(cluster: Cluster, *ordinals: int) -> set[str]:
    """The IDs of those of the pods that exist. A pod that replaces another one has a new ID."""
    return {pod["metadata"]["uid"] for key, pod in cluster.pods().items() if key in ordinals}


def test_a_bad_update_stops_and_can_be_reverted(cluster: Cluster) -> None:
    before = uids(cluster, 0, 1)
    with cluster.clients():
        with cluster.changed_settings(lambda text: f"{text}KVORUM_LOG_LEVEL=never\n"):
            cluster.kubectl(f"apply --kustomize {PROD}")
        assert cluster.until_crashing(2) == 2
        assert "KVORUM_LOG_LEVEL=never" in cluster.log(2)
        wait_for(lambda: cluster.ready() == [0, 1])
        wait_for(cluster.voters_now)
        cluster.script(UPDATE)
    assert uids(cluster, 0, 1) == before


def test_an_update_deletes_a_broken_last_pod(cluster: Cluster) -> None:
    """Some versions of Kubernetes do not replace it. None does if the template is unchanged."""
    with cluster.down(2):
        wait_for(cluster.voters_now)
        assert 'pod "kvorum-2" deleted' in cluster.script(UPDATE)


def test_an_update_waits_until_all_pods_are_available(cluster: Cluster) -> None:
    """Kubernetes 1.37 deletes all unavailable pods of the old revision at once."""
    patch = """patch statefulset kvorum --patch '{"spec": {"minReadySeconds": %d}}'"""
    cluster.kubectl(patch % 3600)
    wait_for(lambda: not cluster.get("statefulsets/kvorum")["status"]["availableReplicas"])
    refusal = cluster.refusal(UPDATE, timeout_seconds=2)
    assert "waiting until all pods are available: 0 of 3 are" in refusal
    cluster.kubectl(patch % 1)


def test_an_update_does_not_skip_optional_tls(cluster: Cluster) -> None:
    """Nodes that require TLS cannot talk to nodes without it."""
    with cluster.changed_settings(lambda text: re.sub(r"KVORUM_TLS.*", "", text)):
        assert "TLS is required, but" in cluster.refusal(UPDATE)
    secret = cluster.kubectl("get secret kvorum-certificates --output yaml")
    cluster.kubectl("delete secret kvorum-certificates")
    with cluster.changed_settings(lambda text: f"{text}KVORUM_TLS=optional\n"):
        refusal = cluster.refusal(UPDATE)
    cluster.plane.must("kubectl create --filename -", stdin=secret)
    assert "there is no Secret kvorum-certificates" in refusal


def test_a_backup_is_restored_as_documented(
    cluster: Cluster, in_namespace: Callable[[str], Cluster]
) -> None:
    cluster.kubectl("exec kvorum-0 -- kvorum put saved 42")
    cluster.kubectl("create job --from cronjob/kvorum-backup now")
    cluster.kubectl("wait --for=condition=Complete --timeout=120s job/now")
    [backup] = cluster.volume("kvorum-backups").glob("*.snapshot")
    (cluster.plane.directory / "kvorum.snapshot").write_bytes(backup.read_bytes())
    (cluster.plane.directory / "cut.snapshot").write_bytes(backup.read_bytes()[:-1])

    restored = in_namespace("restored")
    *preparation, restore = documented("deploy/kubernetes/restore.sh").splitlines()
    restored.plane.must("\n".join(preparation))
    assert "is incomplete" in restored.refusal("restore.sh cut.snapshot")
    said = restored.plane.must(f"RESTORE_OPTIONS='--first-revision {10**12}' {restore}")
    assert "kvorum node" not in said
    assert "values above" not in said
    assert "revoked later are valid again" in said
    assert sorted(restored.voters()) == [0, 1, 2]
    assert restored.kubectl("exec kvorum-2 -- kvorum get saved").strip() == "42"
    written = json.loads(restored.kubectl("exec kvorum-2 -- kvorum put new 1 --json"))
    assert 10**12 <= written["revision"] < 2 * 10**12
    restored.kubectl("delete statefulset kvorum")


# Failures of pods, machines and volumes.


def replace_pods(cluster: Cluster, commands: str, *ordinals: int) -> None:
    """Run commands that end with `kubectl delete pod`, and wait for the new pods.

    kubectl itself can wait forever if a new pod with the same name appears at once.
    """
    old = uids(cluster, *ordinals)
    cluster.plane.must(f"{commands.rstrip()} --wait=false")
    wait_for(lambda: old.isdisjoint(uids(cluster, *ordinals)))


def lose_volume(cluster: Cluster, ordinal: int) -> None:
    commands = documented("kubectl delete persistentvolumeclaim data-kvorum-1")
    replace_pods(cluster, commands.replace("kvorum-1", f"kvorum-{ordinal}"), ordinal)


def test_machines_are_lost(cluster: Cluster) -> None:
    """Connections stay open without a response. The pods return with other addresses."""
    before = cluster.voters()
    with cluster.clients():
        for ordinal in range(3):
            cluster.disconnect(ordinal)
            cluster.kubectl(f"delete pod kvorum-{ordinal} --force")
            assert cluster.until_complete() == before


def test_all_pods_end_at_once(cluster: Cluster) -> None:
    """Killed containers return with the same addresses, and deleted pods with other ones."""
    before = cluster.voters()
    with cluster.clients():
        cluster.kill(0, 1, 2)
        assert cluster.until_complete() == before
        replace_pods(cluster, "kubectl delete pods --all --namespace kvorum", 0, 1, 2)
        assert cluster.until_complete() == before


def test_a_pod_with_a_new_volume_replaces_its_member(cluster: Cluster) -> None:
    before = cluster.voters()
    with cluster.clients():
        lose_volume(cluster, 0)
        after = cluster.until_complete()
        assert cluster.placement(), "the pod is ready when the replicas are rebuilt"
    assert after[0] not in before.values()
    assert after == before | {0: after[0]}
    assert f"{before[0]}, the previous member at" in cluster.log(0)


def test_a_pod_refuses_the_volume_of_another_cluster(cluster: Cluster) -> None:
    with cluster.down(2):
        data = cluster.volume("data-kvorum-2") / "node"
        shutil.rmtree(data)
        new_cluster.begin(data, node=NodeId(1), address="kvorum-2.kvorum-peers.kvorum.svc:7100")

    def has_refused() -> bool:
        # If the leader does not answer within a second, a node starts without this check.
        if 2 in cluster.ready():
            cluster.kill(2)
        return cluster.exit_status(2) == NOT_TO_BE_RESTARTED

    wait_for(has_refused)
    assert "but the nodes at join belong to another cluster" in cluster.log(2)
    lose_volume(cluster, 2)
    cluster.until_complete()


def test_a_lost_quorum_is_recovered_as_documented(cluster: Cluster) -> None:
    """Two volumes are lost. The third node creates a new cluster, and the others join it."""
    survivor = cluster.voters()[1]
    with cluster.down(2):  # kvorum-1 must store the write
        cluster.kubectl("exec kvorum-1 -- kvorum put survives 42")
        lose_volume(cluster, 0)
        lose_volume(cluster, 2)
    wait_for(lambda: cluster.ready() == [] and len(cluster.pods()) == 3)
    assert survivor in cluster.kubectl("exec kvorum-1 -- kvorum status")
    # The first volume is new, but the script must find the cluster on the second one.
    refusal = cluster.refusal("init.sh")
    assert "kvorum-1 already belongs to a cluster: no new cluster is created" in refusal

    said = cluster.plane.must(documented("--force-new-cluster"), stdin="y\n")
    assert f"{survivor} is the only member of the new cluster" in said
    cluster.kubectl("delete persistentvolumeclaims data-kvorum-0 data-kvorum-2")
    cluster.kubectl(f"apply --kustomize {PROD}")
    assert cluster.until_complete()[1] == survivor
    assert cluster.kubectl("exec kvorum-0 -- kvorum get survives").strip() == "42"
