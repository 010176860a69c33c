"""No operation on the chart loses a key, data or the quorum, and its runbook works as written."""

import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor

import kube
import pytest
from harness import REPOSITORY, eventually, run
from kube import (
    admin,
    component,
    field,
    lose_volumes,
    shell,
    wait_for_log,
    wait_for_servers,
)

HOOK = "job/quarry-credentials"
METASERVERS = [f"quarry-metaserver-{number}" for number in range(3)]


def helm(action, *values, **options):
    usual = ["csi.enabled=false", "s3.count=0", "metaserver.checkpoints.hostPath.path=/run/checkpoints"]
    ids = [f"podSecurityContext.{key}=1000650000" for key in ("runAsUser", "fsGroup")]
    return kube.helm(action, *usual, *ids, *values, **options)


def follow(*titles):
    runbook = (REPOSITORY / "docs/runbooks/kubernetes.md").read_text()
    for title in titles:
        script = re.search(f"## {title}\n.*?```sh\n(.*?)```", runbook, re.DOTALL)[1]
        run("bash", "-exc", script, cwd="/run", timeout=300)


def authority():
    return field(r".data.authority\.pem", "secret/quarry-authority")


@pytest.fixture(scope="module")
def release(node):
    run("install", "-d", "-m", "777", "/run/checkpoints")
    kube.add_disks(14)
    helm("install")
    admin("quarry put /bin/busybox /kept")


@pytest.fixture(autouse=True)
def data_is_kept(release):
    yield
    wait_for_servers()
    admin("quarry cat /kept | cmp - /bin/busybox")
    assert [one["votes"] for one in json.loads(admin("quarry metaserver status --json"))] == [True] * 3


def test_guard_waits_for_a_metaserver_but_lets_a_failed_upgrade_roll_back():
    key, issued = authority(), field(".data", "secret/quarry-csi")
    # The pod stays down until the key is removed.
    run("kubectl", "patch", "secret/quarry-authority", "-p", '{"stringData": {"hold": "yes"}}')
    kube.delete("pod", METASERVERS[0])
    broken = ["metaserver.env.QUARRY_CACHE_MIB=junk", "dataserver.env.QUARRY_REPAIR_RATE_MIB=junk"]
    with ThreadPoolExecutor() as pool:
        upgrade = pool.submit(helm, "upgrade", *broken, wait=False)
        wait_for_log(HOOK, "quarry-metaserver-0 does not")
        assert "junk" not in field(".spec", "statefulset/quarry-metaserver")
        run("kubectl", "patch", "secret/quarry-authority", "-p", '{"data": {"hold": null}}')
        upgrade.result()
    for role in ("metaserver", "dataserver"):
        wait_for_log(f"quarry-{role}-2", "junk")
        # While one server is away, another that has restarted is not ready.
        probe = f"cd /tmp; rm -f redundant; kubernetes.sh ready {role}"
        eventually(lambda role=role, probe=probe: "waiting until all" in shell(f"quarry-{role}-1", probe, fails=True))
    run("helm", "rollback", "quarry", "--wait")
    assert authority() == key and field(".data", "secret/quarry-csi") != issued
    assert "Delete=false" in field(".metadata.annotations", "pvc/data-quarry-dataserver-2")


def test_guard_of_a_chart_with_too_low_a_level_is_replaced_by_the_next_chart(tmp_path):
    # As in release 0.5.0.
    old = shutil.copytree(kube.CHART, tmp_path / "chart")
    run("sed", "-i", 's/feature-level: .*/feature-level: "4"/', old / "Chart.yaml")
    run("helm", "upgrade", "quarry", old, "--reuse-values", "--no-hooks", "--wait")
    helm("upgrade", chart=old, fails=True)
    wait_for_log(HOOK, "supports only level 4")
    helm("upgrade")


def test_guard_refuses_to_shrink_on_every_path():
    helm("upgrade", "dataserver.count=4")
    run("helm", "rollback", "quarry", fails=True)
    wait_for_log(HOOK, "too low for dataserver 4")
    assert field(r".data.4\.pem", "secret/quarry-dataserver")
    run("helm", "uninstall", "quarry", "--wait", "--cascade=foreground")
    helm("install", fails=True)
    wait_for_log(HOOK, "the cluster had 4 dataservers")
    helm("upgrade", "dataserver.count=4")
    admin("quarry dataserver remove 4 --wait")
    helm("upgrade")


def test_guard_keeps_the_key_when_the_secrets_are_lost():
    key = authority()
    run("kubectl", "delete", "secret/quarry-authority", "secret/quarry-dataserver")
    helm("upgrade", fails=True)
    wait_for_log(HOOK, "kubernetes.sh secret")
    run("helm", "uninstall", "quarry", "--wait", "--cascade=foreground")
    helm("install", "s3.count=1", wait=False)
    wait_for_log(METASERVERS[0], "keeps its own credentials")
    wait_for_servers()
    follow("Rebuild the Secret")
    helm("upgrade", "s3.count=1")
    assert authority() == key


@pytest.mark.parametrize("source", ["survivor", "checkpoint"])
def test_runbook_restores_the_metadata(source):
    admin("quarry metaserver checkpoint /checkpoints")
    lose_volumes(*METASERVERS[:: 2 if source == "survivor" else 1])
    follow("Stop the metaservers")
    for pod in METASERVERS:
        wait_for_log(pod, "the key 'hold'")
    follow(f"Restore a {source}", "Check", "Confirm", "Add the other metaservers")


def test_runbook_replaces_lost_volumes():
    lose_volumes(METASERVERS[0], "quarry-dataserver-0")
    wait_for_log("quarry-dataserver-0", "--replace-disk")
    run("kubectl", "annotate", "pod/quarry-dataserver-0", "replace-disk=yes")
    wait_for_servers()
    admin("quarry fsck")


def test_runbook_replaces_the_ca_for_good():
    stolen, stale = admin("cat /tmp/admin.toml"), admin("kubernetes.sh secret")
    follow("Replace the CA")
    wait_for_servers()
    run("kubectl", "replace", "-f-", input=stale)
    kube.delete(*component("metaserver"))
    wait_for_log(METASERVERS[0], "has a CA that was replaced")
    wait_for_servers()
    attempt = f"umask 077; echo '{stolen}' >/tmp/stolen.toml; quarry --cluster /tmp/stolen.toml ls /"
    assert "certificate" in shell(METASERVERS[1], attempt, fails=True)
