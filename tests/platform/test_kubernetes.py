"""The image and the chart on a real kubelet. The tests call the driver's controller in place of the snapshotter."""

import contextlib
import json
import os
import signal
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import urlopen

import boto3
import kube
import pytest
from harness import MIB, Csi, eventually, run
from kube import (
    CHART,
    IMAGE,
    admin,
    apply,
    claim,
    component,
    field,
    helm,
    shell,
    start_pod,
    start_user,
    wait_for_servers,
)


def s3(address, key, secret):
    credentials = {"aws_access_key_id": key, "aws_secret_access_key": secret, "region_name": "us-east-1"}
    return boto3.client("s3", endpoint_url=f"http://{address}:9000", **credentials)


def test_the_chart_separates_replicas_and_names_bad_values():
    template = ["helm", "template", "quarry", CHART, "--set", f"image={IMAGE}"]
    text = run(*template)
    assert text.count("podAntiAffinity") == 2 and '"QUARRY_HOST", value: "$(NODE)"' in text
    for value in ("image=", "replicas=4", "metaserver.count=2", "dataserver.size=1GB", "csi.parameters.colour=red"):
        assert value.split("=")[0].split(".")[-1] in run(*template, "--set", value, fails=True)


def test_every_component_can_be_fitted_to_a_platform():
    parts = ["metaserver", "dataserver", "s3", "hdfs", "jobs", "csi.controller", "csi.node", "csi.mounter"]
    values = [f"{part}.{key}" for part in parts for key in ("priorityClassName=own", "resources.limits.cpu=7", "env.OWN=1")]
    values += [f"podSecurityContext.{key}=null" for key in ("runAsUser", "runAsGroup", "fsGroup")]
    text = helm("template", "hdfs.count=1", *values)
    assert text.count('priorityClassName: "own"') == text.count('"cpu":7') == text.count('"OWN"') == text.count(" containers:")
    assert ":10000" not in text


def test_the_image_serves_a_cluster_without_arguments(node):
    run("install", "-d", "-o", 10000, node / "alone")
    for secret in ("first secret", "second secret"):
        variables = {"QUARRY_ACCESS_KEY": "demo", "QUARRY_SECRET_KEY": f"{secret}\r\n", "QUARRY_BUCKETS": "one, two"}
        container = {"env": [{"name": name, "value": value} for name, value in variables.items()]}
        container["readinessProbe"] = {"tcpSocket": {"port": 9000}, "periodSeconds": 1}
        start_pod("alone", {"hostPath": {"path": str(node / "alone")}}, container, securityContext={"runAsNonRoot": True})
        address = field(".status.podIP", "pod/alone")
        client = s3(address, "demo", secret)
        client.put_object(Bucket="two", Key=secret, Body=b"x" * MIB)
        assert client.get_object(Bucket="two", Key="first secret")["Body"].read() == b"x" * MIB
        with pytest.raises(client.exceptions.ClientError, match="SignatureDoesNotMatch"):
            s3(address, "demo", "wrong secret").list_buckets()
        assert "https://localhost:7443/" in shell("alone", "quarry dashboard")
        tls = ssl.create_default_context(cadata=shell("alone", "quarry dashboard --print-ca"))
        tls.check_hostname = False
        assert b"Quarry" in urlopen(f"https://{address}:7443/", context=tls).read()
        run("kubectl", "delete", "pod/alone")


@pytest.fixture(scope="module")
def release(node):
    kube.add_disks(6)
    helm("install", "hdfs.count=1")
    assert f'quarry/feature-level: "{json.loads(admin("quarry upgrade status --json"))["feature_level"]}"' in run(
        "helm", "show", "chart", CHART
    )


def controller(node):
    run("kubectl", "rollout", "status", "deployment/quarry-controller", "--timeout=180s")
    uid = field(".items[0].metadata.uid", *component("controller"))
    return Csi(node / f"kubelet/pods/{uid}/volumes/kubernetes.io~empty-dir/tmp/csi.sock")


def kill_mounter():
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if b"quarry\0csi\0mounter\0" in (process / "cmdline").read_bytes():
                os.kill(int(process.name), signal.SIGKILL)
    eventually(lambda: field(".items[0].status.containerStatuses[0].restartCount", *component("mounter")) != "0")


# Keeps one file open throughout. The pod ends at its first error.
WRITER = """cd /data; exec 3>>$HOSTNAME; n=0
until [ -e stop ]; do n=$((n + 1)); echo $n >&3; dd if=/bin/sh of=$HOSTNAME.bin bs=99k count=1 conv=fsync; sleep 1; done
exec 3>&-; echo $n >$HOSTNAME.count"""


def test_pods_write_through_restarts_an_upgrade_and_a_rollback(release):
    claim("shared")
    for pod in "ab":
        start_user(pod, "shared", WRITER)
    kill_mounter()
    run("kubectl", "delete", *component("controller", "node", "mounter"), "--grace-period=1")
    helm("upgrade", "image=localhost/next:test")
    assert set(field(".items[*].spec.containers[0].image", *component("mounter", "dataserver")).split()) == {"localhost/next:test"}
    run("helm", "rollback", "quarry", "--wait", "--timeout=8m")
    servers = component("metaserver", "dataserver")
    addresses = set(field(".items[*].status.podIP", *servers).split())
    kube.delete(*servers)
    wait_for_servers()
    assert len(set(field(".items[*].status.podIP", *servers).split()) - addresses) == 6
    shell("a", "touch /data/stop")
    for pod, other in ("ab", "ba"):
        eventually(lambda pod=pod, other=other: shell(pod, f"cat /data/{other}.count"))
        shell(pod, f"cd /data; seq $(cat {other}.count) | cmp - {other}; head -c 101376 /bin/sh | cmp - {other}.bin")


def test_a_claim_grows_and_a_snapshot_is_restored(node, release):
    fill = "dd if=/dev/urandom of=/data/large bs=1M count=48 conv=fsync"
    assert "quota exceeded" in shell("a", fill, fails=True)
    run("kubectl", "patch", "pvc/shared", "-p", json.dumps({"spec": {"resources": {"requests": {"storage": "128Mi"}}}}))
    eventually(lambda: field(".status.capacity.storage", "pvc/shared") == "128Mi")
    digest = shell("b", f"{fill}; md5sum /data/large")
    assert shell("a", "df -Pm /data").split()[-5] == "128"
    driver = controller(node)
    driver.call("CreateSnapshot", {1: field(".spec.volumeName", "pvc/shared"), 2: "full"})
    shell("a", "rm /data/large")
    driver.create("restored", 128 * MIB, source={1: {1: "full"}})
    by_hand = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    apply("PersistentVolume", "restored", capacity={"storage": "128Mi"}, csi={"driver": "quarry", "volumeHandle": "restored"}, **by_hand)
    claim("restored", volumeName="restored", **by_hand)
    apply("Node", "other")
    admin("quarry xattr set /kubernetes/volumes/restored user.quarry.csi.node other")
    with ThreadPoolExecutor() as pool:
        started = pool.submit(start_user, "c", "restored")
        eventually(lambda: "node 'other' has it" in run("kubectl", "events", "--for=pod/c"))
        run("kubectl", "taint", "node", "other", "node.kubernetes.io/out-of-service:NoExecute")
        started.result()
    run("kubectl", "delete", "node/other")
    shell("daemonset/quarry-node", "kubernetes.sh gone other; ! kubernetes.sh gone localhost")
    assert shell("c", "md5sum /data/large") == digest


def test_the_size_of_the_servers_claims_changes_without_a_restart(release):
    pods = field(".items[*].metadata.uid", *component("dataserver"))
    run("kubectl", "delete", "statefulset/quarry-dataserver", "--cascade=orphan")
    run("helm", "upgrade", "quarry", CHART, "--wait", "--reuse-values", "--set", "dataserver.size=4Ti")
    assert field(".items[*].metadata.uid", *component("dataserver")) == pods


def test_files_survive_a_reinstallation(release):
    digests = shell("a", "md5sum /data/*")
    run("kubectl", "delete", "pods", *"abc", "--timeout=120s")
    eventually(lambda: "fuse.quarry" not in Path("/proc/mounts").read_text())
    run("helm", "uninstall", "quarry", "--wait")
    helm("install")
    start_user("d", "shared")
    assert shell("d", "md5sum /data/*") == digests
    volume = field(".spec.volumeName", "pvc/shared")
    run("kubectl", "delete", "pod/d", "pvc/shared")
    eventually(lambda: "data" not in admin(f"quarry ls /kubernetes/volumes/{volume}"))

    key = [line.split("=", 1)[1] for line in admin("quarry user add anna >/dev/null; quarry user key add anna").split()]
    client = s3(field(".items[0].status.podIP", *component("s3")), *key)
    client.create_bucket(Bucket="kept")
    client.put_object(Bucket="kept", Key="object", Body=b"x" * MIB)
    assert client.get_object(Bucket="kept", Key="object")["Body"].read() == b"x" * MIB
