"""The Helm chart under a real kubelet, while an application writes a ledger.

The tests share one release, which is installed with the last version and then upgraded. Each
 must leave three working nodes. After each test, no call of
the application may have failed, and no acknowledged write may be missing. Continuous integration
leaves out the slow tests.
"""

import json
import re
import secrets
import shlex
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import kvorum
from kvorum._base.security.tokens import token_id
from kvorum_node.machine import levels
from tests.container.application import Application
from tests.container.release import CHART, WAIT, Release
from tests.kubernetes.control_plane import ControlPlane
from tests.support.deploy.manifests import documented, program
from tests.support.deploy.sandbox import ROOT
from tests.support.page_commands import commands_below
from tests.support.polling import WAIT_SECONDS, wait_for
from tests.support.releases import PREVIOUS, extract

pytestmark = pytest.mark.timeout(3600)

REVOKED = secrets.token_hex(32)
VALUES = (
    "--values values.yaml --set users.former.roles[0]=web,users.former.tokenSecrets[0].name=former"
)
FILL = """
import os, kvorum
with kvorum.open_sync(os.environ["KVORUM_TARGET"], timeout=120) as kv:
    shop = kv.namespace("shop")
    for number in range(200):
        if shop.get(f"filler:{number}", type="bytes") is None:
            shop.put(f"filler:{number}", os.urandom(250_000), type="bytes")
"""


@pytest.fixture(scope="module")
def release(plane: ControlPlane) -> Release:
    extract(PREVIOUS, plane.directory, CHART)
    token = secrets.token_hex(32)
    plane.must(f"""
        for namespace in kvorum shop; do
            kubectl create namespace $namespace
            kubectl create secret generic shop-token -n $namespace --from-literal token={token}
        done
        kubectl label namespace kvorum pod-security.kubernetes.io/enforce=restricted
        kubectl config set-context --current --namespace kvorum
        kubectl create secret generic s3 \
            --from-literal AWS_ACCESS_KEY_ID=operator --from-literal AWS_SECRET_ACCESS_KEY=password
        kubectl create secret generic former --from-literal token={REVOKED}
        helm install kvorum {PREVIOUS}/{CHART} {VALUES} --set image.tag=previous {WAIT}
    """)
    return Release(plane, "kvorum")


@pytest.fixture(scope="module")
def application(release: Release) -> Application:
    return Application(release.plane, release.plane.must("helm get notes kvorum"))


@pytest.fixture(scope="module", autouse=True)
def _upgrade(release: Release, application: Application) -> None:
    voters, pods = release.until_complete(), release.uids()
    ca = release.execute("cat /certs/ca.crt")
    assert application.accepts(REVOKED)
    release.execute(f"kvorum token revoke {token_id(REVOKED)}")
    release.plane.must(f"helm upgrade kvorum {CHART} {VALUES} {WAIT}")
    assert set(release.uids()).isdisjoint(pods)
    assert release.execute("cat /certs/ca.crt") == ca
    assert release.until_complete() == voters


@pytest.fixture(autouse=True)
def _check_the_ledger(application: Application) -> Iterator[None]:
    yield
    application.assert_unharmed()


def test_the_installation_is_complete_and_secure(plane: ControlPlane, release: Release) -> None:
    release.until_complete()
    claims = release.get("persistentvolumeclaims")["items"]
    assert [claim["status"]["phase"] for claim in claims] == ["Bound"] * 4
    assert plane.must("kubectl get secrets -n shop -o name") == "secret/shop-token\n"
    assert "PRIVATE KEY" not in plane.must("kubectl get configmaps -n shop -o yaml")
    get = "kubectl exec -n shop ledger -- env {} kvorum get entries --timeout 2m"
    assert "requires a token" in plane.run(get.format("--unset KVORUM_TOKEN_FILE")).stderr
    default = "KVORUM_TARGET=kvorum://kvorum.kvorum:7100"
    assert "no role of the user" in plane.run(get.format(default)).stderr


def test_a_token_that_was_revoked_before_the_upgrade_stays_revoked(
    plane: ControlPlane, application: Application
) -> None:
    assert "stays revoked" in plane.must("kubectl logs deployment/kvorum-apply")
    assert not application.accepts(REVOKED)


def test_only_new_volumes_can_restore_or_begin_an_empty_cluster(plane: ControlPlane) -> None:
    other = f"helm install other {CHART} --values values.yaml --dry-run=server"
    new, upgraded = plane.must(other), plane.must("helm get manifest kvorum")
    assert "nodeTaintsPolicy" in new
    assert "nodeTaintsPolicy" in upgraded
    assert "name: other-kvorum-permit-" in new
    assert "name: kvorum-permit-" not in upgraded
    restore = "--set restore.file=a,restore.claim=b"
    plane.must(f"{other} {restore}")
    for command in ("upgrade kvorum", "install other --set fullnameOverride=kvorum"):
        refusal = plane.must_fail(f"helm {command} {CHART} {VALUES} {restore}")
        assert "the nodes already have volumes" in refusal


@pytest.mark.slow
def test_an_upgrade_replaces_all_pods_and_keeps_the_ca(release: Release) -> None:
    voters, pods = release.until_complete(), release.uids()
    ca = release.execute("cat /certs/ca.crt")
    release.upgrade(f"--set settings.history_seconds=7200 {WAIT}")
    assert set(release.uids()).isdisjoint(pods)
    assert release.execute("printenv KVORUM_HISTORY_SECONDS") == "7200\n"
    assert release.execute("cat /certs/ca.crt") == ca
    assert release.until_complete() == voters


@pytest.mark.slow
def test_a_rollback_returns_to_the_first_settings(plane: ControlPlane, release: Release) -> None:
    release.upgrade(f"--set settings.history_seconds=7200 {WAIT}")  # if this test runs alone
    voters, pods = release.until_complete(), release.uids()
    plane.must(f"helm rollback kvorum 2 {WAIT}")
    assert set(release.uids()).isdisjoint(pods)
    assert "KVORUM_HISTORY_SECONDS" not in release.execute("printenv")
    assert release.until_complete() == voters


@pytest.mark.slow
def test_the_same_values_change_nothing(plane: ControlPlane, release: Release) -> None:
    def state() -> tuple[object, ...]:
        manifest = re.sub(r"- revision-\d+", "", plane.must("helm get manifest kvorum"))
        roles = json.loads(release.execute("kvorum role list --json"))
        declared = [role for role in roles if role["name"] != "applied-by-helm"]
        return manifest, release.uids(), release.execute("kvorum user list --json"), declared

    release.upgrade(WAIT)  # From now on, the manifest has the finished Job with all its defaults.
    before = state()
    release.upgrade(WAIT)
    assert state() == before


@pytest.mark.slow
def test_a_broken_upgrade_stops_and_is_rolled_back(
    plane: ControlPlane, release: Release, application: Application
) -> None:
    """The setting is valid, but no pod has this address."""
    voters, pods = release.until_complete(), release.uids()
    release.upgrade("--set settings.listen=198.51.100.9:7100")
    wait_for(lambda: release.container(2).get("restartCount"))
    application.assert_unharmed()
    plane.must(f"helm rollback kvorum {WAIT}")
    assert release.until_complete() == voters
    assert release.uids()[:2] == pods[:2]


@pytest.mark.slow
def test_a_mistyped_image_is_named_and_rolled_back(plane: ControlPlane, release: Release) -> None:
    pods = release.uids()
    plane.must_fail(f"helm upgrade kvorum {CHART} --reuse-values --set image.tag=no --timeout 10s")
    wait_for(lambda: "localhost/kvorum:no" in plane.must(documented("--types Warning")))
    plane.must(f"helm rollback kvorum {WAIT}")
    assert release.uids() == pods


@pytest.mark.slow
def test_the_newest_declaration_wins_while_a_pod_is_down(
    plane: ControlPlane, release: Release, application: Application
) -> None:
    mailer = "--set users.mailer.roles[0]=web,users.mailer.tokenSecrets[0].name"
    first, second = release.new_token("first"), release.new_token("second")
    with release.without_first_node():
        # Helm gives up waiting for the pod.
        options = f"{mailer}=first,namespaces.billing.quota=1GiB --wait --timeout 1m"
        plane.must_fail(f"helm upgrade kvorum {CHART} --reuse-values {options}")
        release.until_applied()
        assert application.accepts(first)
        release.execute("kvorum put invoice 1 --namespace billing", 1)

        release.upgrade(f"{mailer}=second")
        release.until_applied()
        assert application.accepts(second)
        assert not application.accepts(first)

        third = release.new_token("second")
        wait_for(lambda: not application.accepts(second))
    assert [*map(application.accepts, (first, second, third))] == [False, False, True]

    fourth = release.new_token("second")
    release.upgrade(WAIT)
    assert [*map(application.accepts, (third, fourth))] == [False, True]


@pytest.mark.slow
def test_a_token_is_revoked_while_another_secret_is_missing(
    plane: ControlPlane, release: Release, application: Application
) -> None:
    """Neither this nor a restart of the pod undoes a quota that was set with a command."""
    deleted, leaked = release.new_token("retired"), release.new_token("leaky")
    for_user = "users.{0}.roles[0]=web,users.{0}.tokenSecrets[0].name={0}".format
    release.upgrade(f"--set {for_user('retired')},{for_user('leaky')} {WAIT}")
    assert [*map(application.accepts, (deleted, leaked))] == [True, True]
    release.execute("kvorum namespace set shop --quota 7GiB")

    plane.must("kubectl delete secret retired")
    fresh = release.new_token("leaky")
    wait_for(lambda: application.accepts(fresh))
    release.until_mistake("users.retired")
    assert [*map(application.accepts, (deleted, leaked))] == [True, False]
    restart = documented("kubectl rollout restart --namespace kvorum deployment/kvorum-apply")
    plane.must(restart)  # The new pod has never seen the Secret.
    wait_for(lambda: not application.accepts(deleted), seconds=300 + WAIT_SECONDS)

    returned = release.new_token("retired")
    plane.must(restart)
    release.until_applied()
    assert application.accepts(returned)
    assert "7 GiB" in release.execute("kvorum namespace list")
    release.upgrade(WAIT)
    assert "7 GiB" not in release.execute("kvorum namespace list")


@pytest.mark.slow
def test_a_mistyped_secret_fails_the_upgrade_and_revokes_nothing(
    plane: ControlPlane, release: Release, application: Application
) -> None:
    token = release.new_token("reports")
    secret = "--set users.reports.roles[0]=web,users.reports.tokenSecrets[0].name"
    release.upgrade(f"{secret}=reports {WAIT}")
    plane.must_fail(f"helm upgrade kvorum {CHART} --reuse-values {secret}=typo --wait --timeout 1m")
    release.until_mistake("users.reports")
    assert application.accepts(token)
    release.upgrade(f"{secret}=reports {WAIT}")


@pytest.mark.slow
def test_a_generated_client_uses_the_headless_service_with_tls(plane: ControlPlane) -> None:
    page = (ROOT / "proto/writing-a-client.md").read_text()
    config = shlex.quote(re.findall(r"^```json\n(.*?)^```", page, re.M | re.S)[0])
    client = Path(__file__).with_name("generated_client.py").read_text()
    for name in ("kvorum-peers.kvorum.svc", "kvorum-peers.kvorum.svc.cluster.local"):
        command = f"kubectl exec -n shop ledger --stdin -- python - dns:///{name}:7100 {config}"
        plane.must(command, client)


@pytest.mark.slow
def test_the_documented_port_forward_leads_to_a_write(
    plane: ControlPlane, release: Release
) -> None:
    forward, put = documented("kubectl port-forward").splitlines()
    plane.must(f"{documented('cat /certs/ca.crt')}{forward}\ntrap 'kill $!' EXIT\n{put}")
    assert '"hello"' in release.execute("kvorum get greeting --namespace shop")


@pytest.mark.slow
def test_pods_are_evicted_as_fast_as_the_budget_allows(release: Release) -> None:
    voters, pods = release.until_complete(), release.uids()
    for ordinal in range(3):
        wait_for(partial(release.evict, ordinal))
        assert not release.evict((ordinal + 1) % 3)
    assert release.until_complete() == voters
    assert set(release.uids()).isdisjoint(pods)


@pytest.mark.slow
def test_the_first_pod_loses_its_volume(plane: ControlPlane, release: Release) -> None:
    """This pod has created the cluster, and must not create another one."""
    before = release.until_complete()
    plane.must("kubectl delete persistentvolumeclaim/data-kvorum-0 pod/kvorum-0 --wait=false")
    after = release.until_complete()
    assert after[0] not in before.values()
    assert after == before | {0: after[0]}


@pytest.mark.slow
@pytest.mark.parametrize("lost", [2, 0])
def test_an_update_waits_for_the_rebuild_of_a_lost_volume(
    plane: ControlPlane, release: Release, lost: int
) -> None:
    """An update begins with the last pod. It restarts the replacement, or must not begin yet."""
    settings = "--set settings.snapshot_rate_bytes={},settings.log_max_bytes={}".format
    release.upgrade(f"{settings('1MiB', '1MiB')} {WAIT}")
    plane.must("kubectl exec kvorum-1 -c kvorum --stdin -- python -", FILL)
    before, pods = release.until_complete(), release.running_uids()
    del pods[lost]
    plane.must(f"kubectl delete pvc/data-kvorum-{lost} pod/kvorum-{lost} --wait=false")
    wait_for(lambda: "joining" in release.replicas("shop", 1).values(), seconds=600)

    # The check of the chart refuses if the rebuild takes longer than it waits.
    upgrade = f"helm upgrade kvorum {CHART} --reuse-values {settings('100MiB', '256MiB')}"
    wait_for(lambda: plane.run(upgrade).returncode == 0, seconds=600)
    wait_for(lambda: not pods.items() <= release.running_uids().items(), seconds=600)
    # The long timeout of the application would hide a short time without a majority.
    replicas = release.replicas("shop", lost)
    assert before[lost] not in replicas
    assert [*replicas.values()] == ["active"] * 3

    plane.must("kubectl rollout status statefulset/kvorum --timeout 15m")
    assert set(release.uids()).isdisjoint(pods.values())
    assert {*release.until_complete().values()} == replicas.keys()


@pytest.mark.slow
def test_the_cluster_grows_and_shrinks(
    plane: ControlPlane, release: Release, application: Application
) -> None:
    three, pods = release.until_complete(), release.uids()
    revision = json.loads(plane.must("helm status kvorum --output json"))["version"]
    release.upgrade(f"--set replicas=5 {WAIT}")
    five = release.until_complete(5)
    application.assert_unharmed()

    # Helm refuses to stop members. kubectl does not, but that mistake can be reverted.
    upgrade = f"helm upgrade kvorum {CHART} --reuse-values --set replicas=2"
    assert "scale-down.sh 2" in plane.must_fail(upgrade)
    assert "pending-rollback" in plane.must_fail(f"helm rollback kvorum {revision}")
    plane.must(f"helm rollback kvorum {revision + 1}")
    release.upgrade(WAIT)
    assert release.until_complete(5) == five
    plane.must("kubectl scale statefulset kvorum --replicas 2")
    wait_for(lambda: len(release.pods()) == 2)
    plane.must("kubectl scale statefulset kvorum --replicas 5")
    assert release.until_complete(5) == five

    plane.must("deploy/kubernetes/scale-down.sh 3 --release kvorum")
    release.upgrade(f"--set replicas=3 {WAIT} --force-conflicts")  # with `kubectl scale`
    assert release.until_complete() == three
    assert release.uids()[:2] == pods[:2]


@pytest.mark.slow
def test_a_second_release_restores_a_backup_from_s3(
    plane: ControlPlane, release: Release, application: Application
) -> None:
    """It is installed as by Argo CD: without the hooks and lookups of Helm."""
    bucket = plane.directory / "s3/backups"
    bucket.mkdir(parents=True)
    options = ("--addr=198.51.100.1:9000", "--auth-key=operator,password", "--config=/dev/null")
    plane.start("s3", program("rclone"), "serve", "s3", str(bucket.parent), *options)
    voters, saved = release.until_complete(), application.acknowledged()
    plane.must(documented("--from cronjob/kvorum-backup"))
    backup = max(bucket.glob("nightly/*.snapshot"))

    copy = Release(plane, "kvorum-copy")
    service, peers = "kvorum-copy.kvorum.svc", "kvorum-copy-peers.kvorum.svc"
    template = f"""helm template {copy.name} {CHART} --values values.yaml \
        --set tls.existingSecret=own,restore.s3Path=backups/nightly,restore.file={backup.name}"""
    plane.must(f"""
        kvorum certs ca --dir certs
        kvorum certs node tls --dir certs {service} {peers} '*.{peers}'
        kubectl create secret generic own --from-file certs/ca.crt,certs/tls.crt,certs/tls.key
        kubectl cp certs/ca.crt shop/ledger:/tmp/ca.crt
        {template} | kubectl apply -f -
        kubectl wait jobs --selector app.kubernetes.io/instance={copy.name} \
            --for condition=Complete --timeout 10m
        {template} | kubectl diff --selector 'app.kubernetes.io/component != check' -f -
    """)
    copy.until_complete()
    copy.until_applied()
    application.assert_stored(
        saved, f"KVORUM_TARGET=kvorum://{service}:7100/shop KVORUM_TLS_CA=/tmp/ca.crt"
    )
    # If this write reached the first release, the application would fail.
    copy.execute("kvorum put entries 0 --namespace shop")
    assert release.until_complete() == voters
    plane.must(f"{template} | kubectl delete --ignore-not-found --wait=false -f -")


@pytest.mark.slow
def test_the_commands_of_the_readme_lead_to_a_first_write(plane: ControlPlane) -> None:
    """They use the default values. The image is already on the machine."""
    _build, _push, install, put = commands_below("On Kubernetes", "README.md").strip().splitlines()
    commands = f"{install}\n{put}".replace("registry.example.org", "localhost")
    plane.must(commands.replace("--namespace kvorum", "--namespace readme"))
    assert '"hello"' in plane.must("kubectl exec -n readme kvorum-2 -- kvorum get greeting")
    plane.must("helm uninstall kvorum --namespace readme")


@pytest.mark.slow
def test_a_subchart_is_installed_and_restored_after_the_loss_of_all_volumes(
    plane: ControlPlane,
) -> None:
    chart = shutil.copytree(Path(__file__).with_name("store"), plane.directory / "store")
    shutil.copytree(plane.directory / CHART, chart / "charts/kvorum")
    upgrade = f"helm upgrade --install store ./store -n store --create-namespace {WAIT}"
    saved = plane.must(f"""
        {upgrade}
        kubectl -n store create job now --from cronjob/store-kvorum-backup
        kubectl -n store wait job/now --for condition=Complete --timeout 5m
        kubectl -n store logs job/now
    """)
    # The permit of the installation ends only when the caches of the DNS have expired.
    lookup = "kubectl -n store exec store -- getent hosts store-kvorum-permit.store.svc"
    wait_for(lambda: plane.run(lookup).returncode == 2, seconds=300)
    plane.must("kubectl -n store delete pvc/data-store-kvorum-0 pod/store-kvorum-0")
    log = "kubectl -n store logs store-kvorum-0"
    wait_for(lambda: "creates an empty one only while" in plane.run(log).stdout, seconds=300)

    [file] = re.findall(r"^saved (\S+)$", saved, re.M)
    upgrade += f" --set kvorum.restore.claim=store-kvorum-backups,kvorum.restore.file={file}"
    commands = re.findall(r"kubectl delete [^\n\\]+", plane.must_fail(upgrade))
    plane.must("\n".join([*commands, upgrade]))
    assert plane.must("kubectl -n store exec store -- kvorum get started --timeout 2m") == "1"
    plane.must(upgrade)
    plane.must("helm uninstall store -n store")


@pytest.mark.slow
def test_an_installation_of_the_previous_chart_is_upgraded(plane: ControlPlane) -> None:
    (folder := plane.directory / "earlier").mkdir(exist_ok=True)
    extract(PREVIOUS, folder, str(CHART))
    release = Release(plane, f"kvorum-{PREVIOUS.replace('.', '-')}")
    values = "--values values.yaml"
    earlier = f"earlier/{PREVIOUS}/{CHART} --set image.tag=previous"
    plane.must(f"helm install {release.name} {earlier} {values} {WAIT}")
    release.execute("kvorum put greeting 1 --namespace shop")

    def state() -> tuple[object, ...]:
        commands = ("kvorum get greeting --namespace shop", "kvorum user list", "cat /certs/ca.crt")
        return release.until_complete(), *map(release.execute, commands)

    before = state()
    keeps_level = f"settings.max_feature_level={levels.OLDEST}"  # or no rollback is possible
    release.upgrade(f"--set image.tag={kvorum.__version__},{keeps_level} {WAIT}")
    assert state() == before
    peers = f"{release.name}-peers.kvorum.svc.cluster.local"
    release.execute(f"kvorum get greeting --target kvorum://{peers}:7100/shop")
    plane.must(f"helm rollback {release.name} {WAIT}")
    plane.must(f"helm upgrade {release.name} {CHART} {values} {WAIT}")
    assert state() == before
    plane.must(f"helm uninstall {release.name}")


@pytest.mark.slow
def test_the_ca_is_replaced_as_documented(
    plane: ControlPlane, release: Release, application: Application
) -> None:
    def step(secret: str, trusted: str) -> str:
        tls = f"tls.caConfigMap=kvorum-ca,tls.existingSecret={secret}"
        notes = release.upgrade(f"--set {tls} --set-file tls.caCertificate={trusted} {WAIT}")
        application.assert_unharmed()
        return notes

    plane.must(documented("kvorum-chart-ca"))
    notes = step("tls-1", "both.crt")
    plane.must("kubectl get configmap -n shop ca.kvorum.kvorum")
    application.start(notes)
    step("tls-2", "both.crt")
    step("tls-3", "new/ca.crt")
    assert release.execute("cat /certs/ca.crt") == (plane.directory / "new/ca.crt").read_text()
