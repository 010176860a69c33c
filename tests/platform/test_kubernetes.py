"""The image and the chart on a real kubelet. The tests call the driver's controller in place of the sidecars."""

import json
import os
import ssl
import subprocess
from pathlib import Path
from urllib.request import urlopen

import boto3
import pytest
from harness import HERE, MIB, REPOSITORY, Csi, eventually, run

CHART, IMAGE = REPOSITORY / "packaging/helm", "localhost/quarry:test"


@pytest.fixture(scope="module")
def node():
    folder = Path(os.environ["ENCLOSED"])
    os.environ["KUBECONFIG"] = str(folder / "config")
    run(HERE / "node.sh", cwd=folder)
    yield folder
    subprocess.run("kubectl get pods -o wide; kubectl events --types Warning | tail -n 20", shell=True)
    subprocess.run("tail -n 8 /var/log/pods/*/*/*.log", shell=True)


def apply(kind, name, **spec):
    resource = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    run("kubectl", "apply", "-f-", input=json.dumps(resource))


def field(path, *resource):
    return run("kubectl", "get", *resource, "-o", f"jsonpath={{{path}}}")


def component(*names):
    return "pods", "-l", f"app.kubernetes.io/component in ({','.join(names)})"


def shell(pod, script, **options):
    return run("kubectl", "exec", pod, "--", "sh", "-ec", script, **options)


def admin(script):
    return shell("quarry-metaserver-1", script)


def start_pod(name, volume, container, **spec):
    container = {"name": "main", "image": IMAGE, "volumeMounts": [{"name": "data", "mountPath": "/data"}], **container}
    apply("Pod", name, containers=[container], volumes=[{"name": "data", **volume}], restartPolicy="Never", **spec)
    run("kubectl", "wait", "--for=condition=Ready", "--timeout=180s", f"pod/{name}")


def start_user(name, claim, script="true"):
    command = {"command": ["sh", "-ec", f"{script}; sleep 9999"]}
    volume = {"persistentVolumeClaim": {"claimName": claim}}
    start_pod(name, volume, command, securityContext={"fsGroup": 777}, terminationGracePeriodSeconds=1)


def claim(name):
    shared, size = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}, {"storage": "32Mi"}
    apply("PersistentVolume", name, capacity=size, csi={"driver": "quarry", "volumeHandle": name}, **shared)
    apply("PersistentVolumeClaim", name, volumeName=name, resources={"requests": size}, **shared)


def s3(address, key, secret):
    credentials = {"aws_access_key_id": key, "aws_secret_access_key": secret, "region_name": "us-east-1"}
    return boto3.client("s3", endpoint_url=f"http://{address}:9000", **credentials)


def test_the_chart_separates_replicas_and_names_bad_values():
    template = ["helm", "template", "quarry", CHART, "--set", f"image={IMAGE}"]
    text = run(*template)
    assert text.count("podAntiAffinity") == 2 and '"QUARRY_HOST", value: "$(NODE)"' in text
    for value in ("image=", "replicas=4", "metaserver.count=2", "dataserver.size=1GB", "csi.parameters.colour=red"):
        assert value.split("=")[0].split(".")[-1] in run(*template, "--set", value, fails=True)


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


def helm(node, action, *values, **options):
    values += (f"image={IMAGE}", "singleNode=true", "s3.count=1", "hdfs.count=1", f"csi.kubeletDir={node}/kubelet")
    values += ("csi.sidecars.provisioner=", "csi.sidecars.resizer=", "csi.sidecars.snapshotter=")
    return run("helm", action, "quarry", CHART, "--wait", "--timeout=5m", "--set", ",".join(values), **options)


@pytest.fixture(scope="module")
def release(node):
    terms = [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]
    usual = {"accessModes": ["ReadWriteOnce"], "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}
    for name in (f"disk-{number}" for number in range(9)):
        (node / name).mkdir()
        apply("PersistentVolume", name, capacity={"storage": "100Gi"}, local={"path": str(node / name)}, **usual)
    helm(node, "install")


def controller(node):
    run("kubectl", "rollout", "status", "deployment/quarry-controller", "--timeout=180s")
    uid = field(".items[0].metadata.uid", *component("controller"))
    return Csi(node / f"kubelet/pods/{uid}/volumes/kubernetes.io~empty-dir/tmp/csi.sock")


def wait_for_servers():
    for role in ("metaserver", "dataserver"):
        run("kubectl", "rollout", "status", f"statefulset/quarry-{role}", "--timeout=240s")


# Keeps one file open throughout. The pod ends at its first error.
WRITER = """cd /data; exec 3>>$HOSTNAME; n=0
until [ -e stop ]; do n=$((n + 1)); echo $n >&3; dd if=/bin/sh of=$HOSTNAME.bin bs=99k count=1 conv=fsync; sleep 1; done
exec 3>&-; echo $n >$HOSTNAME.count"""


def test_two_pods_share_a_volume_through_restarts(node, release):
    controller(node).create("shared", 32 * MIB, mode="750", undelete="off")
    claim("shared")
    for pod in "ab":
        start_user(pod, "shared", WRITER)
    servers = component("metaserver", "dataserver")
    addresses = set(field(".items[*].status.podIP", *servers).split())
    run("kubectl", "delete", *component("controller", "node"))
    run("kubectl", "delete", *servers)
    wait_for_servers()
    assert len(set(field(".items[*].status.podIP", *servers).split()) - addresses) == 6
    shell("a", "touch /data/stop")
    for pod, other in ("ab", "ba"):
        eventually(lambda: shell(pod, f"cat /data/{other}.count"))
        shell(pod, f"cd /data; seq $(cat {other}.count) | cmp - {other}; head -c 101376 /bin/sh | cmp - {other}.bin")

    driver, fill = controller(node), "dd if=/dev/urandom of=/data/large bs=1M count=48 conv=fsync"
    assert "quota exceeded" in shell("a", fill, fails=True)
    driver.call("ControllerExpandVolume", {1: "shared", 2: {1: 128 * MIB}})
    digest = shell("b", f"{fill}; md5sum /data/large")
    assert shell("a", "df -Pm /data").split()[-5] == "128"
    driver.call("CreateSnapshot", {1: "shared", 2: "full"})
    shell("a", "rm /data/large")
    driver.create("restored", 128 * MIB, source={1: {1: "full"}})
    claim("restored")
    start_user("c", "restored")
    assert shell("c", "md5sum /data/large") == digest

    run("kubectl", "delete", *component("mounter"), "--grace-period=1")
    assert "not connected" in shell("c", "cat /data/large", fails=True)
    start_user("d", "restored")
    assert shell("d", "md5sum /data/large") == digest
    run("kubectl", "delete", "pods", *"abcd", "--timeout=120s")
    eventually(lambda: "fuse.quarry" not in Path("/proc/mounts").read_text())


def test_an_upgrade_keeps_the_authority_and_waits_for_redundancy(node, release):
    authority, issued = (field(".data", f"secret/quarry-{name}") for name in ("authority", "csi"))
    key = [line.split("=", 1)[1] for line in admin("quarry user add anna >/dev/null; quarry user key add anna").split()]
    client = s3(field(".items[0].status.podIP", *component("s3")), *key)
    client.create_bucket(Bucket="kept")
    client.put_object(Bucket="kept", Key="object", Body=b"x" * MIB)

    # While one dataserver is away, another that has restarted is not ready.
    run("kubectl", "cordon", "localhost")
    run("kubectl", "delete", "pod/quarry-dataserver-2")
    eventually(lambda: json.loads(admin("quarry status --json || true"))["pools"][0]["unclean"])
    assert "replicas" in shell("quarry-dataserver-0", "rm /tmp/redundant; kubernetes.sh ready", fails=True)
    run("kubectl", "uncordon", "localhost")

    helm(node, "upgrade", "dataserver.count=4", "dataserver.env.QUARRY_REPAIR_RATE_MIB=100")
    assert field(".data", "secret/quarry-authority") == authority and field(".data", "secret/quarry-csi") != issued
    assert admin("quarry disk list").count("quarry-dataserver-") == 4

    # Servers that lose their volumes are rebuilt by the others.
    for pod in ("quarry-metaserver-0", "quarry-dataserver-0"):
        run("kubectl", "delete", f"pvc/data-{pod}", f"pod/{pod}")
    eventually(lambda: "--replace-disk" in run("kubectl", "logs", "quarry-dataserver-0"))
    run("kubectl", "annotate", "pod/quarry-dataserver-0", "replace-disk=yes")
    wait_for_servers()
    admin("quarry fsck")
    assert client.get_object(Bucket="kept", Key="object")["Body"].read() == b"x" * MIB

    helm(node, "upgrade", "dataserver.count=3", fails=True)
    assert "dataserver.count is too low" in run("kubectl", "logs", "job/quarry-credentials")
    admin("quarry dataserver remove 4 --wait")
    helm(node, "upgrade", "dataserver.count=3", "dataserver.env.QUARRY_REPAIR_RATE_MIB=100")
