"""Drives the one-node Kubernetes of node.sh."""

import json
import os
from pathlib import Path

from harness import REPOSITORY, eventually, run

CHART, IMAGE = REPOSITORY / "packaging/helm", "localhost/quarry:test"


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


def claim(name, **spec):
    spec = {"accessModes": ["ReadWriteMany"], "storageClassName": "quarry", **spec}
    apply("PersistentVolumeClaim", name, resources={"requests": {"storage": "32Mi"}}, **spec)


def helm(action, *values, wait=True, chart=CHART, **options):
    usual = (f"image={IMAGE}", "singleNode=true", "s3.count=1", f"csi.kubeletDir={os.environ['ENCLOSED']}/kubelet")
    usual += tuple(f"csi.sidecars.{name}=localhost/{name}:test" for name in ("provisioner", "resizer"))
    flags = ["--wait"] if wait else []
    return run("helm", action, "quarry", chart, *flags, "--timeout=8m", "--set", ",".join(usual + values), **options)


def add_disks(count):
    terms = [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]
    usual = {"accessModes": ["ReadWriteOnce"], "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}
    for number in range(count):
        path = Path(os.environ["ENCLOSED"], f"disk-{number}")
        path.mkdir()
        apply("PersistentVolume", path.name, capacity={"storage": "100Gi"}, local={"path": str(path)}, **usual)


def delete(*resources):
    """Waits by uid. kubectl waits by name, and forever if a StatefulSet replaces the resource at the wrong moment."""
    old = set(run("kubectl", "get", *resources, "--no-headers", "-o", "custom-columns=:.metadata.uid").split())
    run("kubectl", "delete", "--wait=false", *resources)
    eventually(lambda: old.isdisjoint(field(".items[*].metadata.uid", "pods,pvc").split()))


def lose_volumes(*pods):
    delete(*(f"pvc/data-{pod}" for pod in pods), *(f"pod/{pod}" for pod in pods))


def wait_for_log(resource, text):
    eventually(lambda: text in run("kubectl", "logs", resource))


def wait_for_servers():
    for role in ("metaserver", "dataserver"):
        run("kubectl", "rollout", "status", f"statefulset/quarry-{role}", "--timeout=240s")
