"""Replaces and kills the mounter under a running program. Each part has the namespaces that the chart gives its pod."""

import fcntl
import os
import shutil
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event

import pytest
from harness import MIB, Csi, eventually, read_write_many, run


class Pod:
    """A container with its own mounts and its own copy of the client file."""

    def __init__(self, folder, command, namespaces=()):
        script = 'mount --make-private data && mount -t tmpfs data data && cp csi.toml data && exec "$@"'
        unshare = [
            "unshare",
            "--mount",
            "--propagation=unchanged",
            *namespaces,
            "sh",
            "-c",
            script,
            "sh",
        ]
        command = [*unshare, *command, f"--cluster={folder}/data/csi.toml"]
        self.process = subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE)
        assert self.process.stdout.readline()
        self.folder, self.data = (
            folder,
            Path(f"/proc/{self.process.pid}/root{folder}/data"),
        )
        # While it is open, no other namespace gets its number.
        self.namespace = os.open(f"/proc/{self.process.pid}/ns/mnt", os.O_RDONLY)

    def pids(self):
        found = []
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (path / "ns/mnt").stat().st_ino == os.fstat(self.namespace).st_ino:
                    found.append(int(path.name))
        return found

    def end(self, how=signal.SIGKILL):
        """Like a runtime, also kills every process that has not left the container's cgroup."""
        self.process.send_signal(how)
        self.process.wait()
        moved = (self.folder / "cgroups/quarry-mounts/cgroup.procs").read_text().split()
        for pid in self.pids():
            with suppress(ProcessLookupError):
                if str(os.getsid(pid)) not in moved:
                    os.kill(pid, signal.SIGKILL)

    def reports(self, text):
        eventually(lambda: (self.data / "status").read_text().startswith(text))
        return self


class Node:
    def __init__(self, folder):
        self.folder, self.pods, self.csi = folder, [], Csi(folder / "node", "Node")

    def start(
        self, part, *options, program="quarry", namespaces=("--pid", "--kill-child")
    ):
        self.pods.append(
            Pod(
                self.folder,
                [program, "csi", part, f"--endpoint={self.folder / part}", *options],
                namespaces,
            )
        )
        return self.pods[-1]

    def plugin(self):
        return self.start("node", "--node-id=test", f"--mounter={self.folder}/mounter")

    def mounter(self, *options, program="quarry"):
        return self.start(
            "mounter",
            "--cgroups=cgroups",
            "--status-file=data/status",
            *options,
            program=program,
            namespaces=(),
        )

    def publish(self, volume):
        Csi(self.folder / "controller").create(volume, 1000 * MIB)
        target = self.folder / volume
        self.csi.call(
            "NodePublishVolume",
            {1: volume, 3: f"{target}-staged", 4: target, 5: read_write_many()},
        )
        return target

    def remove(self, target):
        self.csi.call("NodeUnpublishVolume", {1: target.name, 2: target})
        self.csi.call("NodeUnstageVolume", {1: target.name, 2: f"{target}-staged"})


@pytest.fixture
def node(tmp_path_factory, monkeypatch):
    assert os.environ["ENCLOSED"], "mounts must propagate between the pods"
    folder = tmp_path_factory.mktemp("node")
    monkeypatch.chdir(folder)
    run("mkdir", "-p", "data", "cgroups/quarry-mounts")
    run("touch", "cgroups/cgroup.procs", "cgroups/quarry-mounts/cgroup.procs")
    run("mount", "-t", "tmpfs", "data", "data")
    run(
        "quarry",
        "dev",
        "--detach",
        "--dir",
        "dev",
        "--dataservers",
        1,
        "--no-dashboard",
    )
    monkeypatch.setenv("QUARRY_CLUSTER", str(folder / "dev/client.toml"))
    run("quarry", "mkdir", "/kubernetes")
    run("quarry", "user", "add", "csi", "--out", "csi.toml")
    run("quarry", "user", "superuser", "csi", "/kubernetes")
    node = Node(folder)
    node.start("controller")
    yield node
    for pod in node.pods:
        pod.end()
    subprocess.run(["quarry", "dev", "stop", "--dir", "dev"], check=False)


@contextmanager
def writing(volume):
    """Writes to a locked file without syncing. Yields a function that waits until the mount has served more."""
    lines, stop = [], Event()
    with (
        open(volume / "file", "wb", buffering=0) as file,
        ThreadPoolExecutor() as threads,
    ):
        fcntl.flock(file, fcntl.LOCK_EX)

        def write():
            while not stop.wait(0.005):
                lines.append(f"{len(lines)}\n")
                file.write(lines[-1].encode())

        def progress():
            goal = len(lines) + 5
            while len(lines) < goal:
                assert not writer.done(), writer.exception()
                time.sleep(0.01)

        writer = threads.submit(write)
        try:
            yield progress
        finally:
            stop.set()
        writer.result()
        run("flock", "--nonblock", volume / "file", "true", fails=True)
    assert run(
        "quarry", "cat", f"/kubernetes/volumes/{volume.name}/data/file"
    ) == "".join(lines)


def test_a_pod_outlives_its_mounters(node):
    old, plugin = node.mounter(), node.plugin()
    volume = node.publish("volume")
    with writing(volume) as progress:
        # A rolling update of both parts.
        plugin.end()
        new = node.mounter().reports("ready")
        old.end(signal.SIGTERM)
        eventually(lambda: not old.pids() and not plugin.pids())
        node.plugin()
        node.remove(node.publish("second"))
        for how in (signal.SIGTERM, signal.SIGKILL):
            progress()
            new.end(how)
            progress()
            new = node.mounter().reports("ready")
    node.remove(volume)
    new.end()
    eventually(lambda: not new.pids())


def test_long_an_unfinished_update_is_rolled_back(node):
    old = node.mounter()
    node.plugin()
    volume, image = (
        node.publish("volume"),
        shutil.copy(shutil.which("quarry"), node.folder),
    )
    with writing(volume) as progress:
        for delay in (0, 0.02, 0.05, 0.1, 0.2, 0.4):
            new = node.mounter(program=image)
            time.sleep(delay)
            new.end()
            progress()
        new = node.mounter(program=image).reports("ready")
        new.end()
        eventually(lambda: not new.pids() and len(old.pids()) == 3)
        node.remove(node.publish("second"))
    node.remove(volume)


def test_long_a_mounter_of_0_3_0_stays_while_it_has_mounts(node):
    subdir, place = "/kubernetes/volumes/old/data", node.folder / "old"
    run("quarry", "mkdir", "-p", subdir)
    place.mkdir()
    # That release's mounts have the client file as their source, and its mounter listens only once.
    Pod(node.folder, ["quarry", "mount", "--foreground", "--subdir", subdir, place])
    with socket.socket(socket.AF_UNIX) as old, socket.socket(socket.AF_UNIX) as plugin:
        old.bind("mounter")
        old.listen()
        node.mounter().reports("the mounter of release 0.3.0").end(signal.SIGTERM)
        plugin.connect("mounter")
        new = node.mounter().reports("the mounter of release 0.3.0")
        run("umount", "--lazy", place)
        new.reports("ready")


def test_long_mounts_wait_out_an_outage_but_end_after_an_uninstall(node):
    mounter = node.mounter("--orphan-timeout=2s")
    node.plugin()
    volume = node.publish("volume")
    run("quarry", "dev", "stop", "--dir", "dev")
    waiting = subprocess.Popen(["mkdir", volume / "new"])
    with pytest.raises(subprocess.TimeoutExpired):
        waiting.wait(4)
    mounter.end(signal.SIGTERM)
    assert waiting.wait(180)
    eventually(lambda: not mounter.pids())


def test_long_an_idle_mounter_renews_its_client_file(node):
    authority = next(Path("dev").rglob("authority.pem"))
    run(
        "quarry",
        "cert",
        "issue",
        "--authority",
        authority,
        "--out",
        "csi.toml",
        "--valid",
        "30s",
    )
    file = node.mounter().data / "csi.toml"
    eventually(lambda: file.read_text() != Path("csi.toml").read_text())
