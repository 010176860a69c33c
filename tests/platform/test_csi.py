"""The driver without Kubernetes."""

import os
import signal
import subprocess
from pathlib import Path

import pytest
from harness import (
    ALREADY_EXISTS,
    FAILED_PRECONDITION,
    INVALID_ARGUMENT,
    MIB,
    NOT_FOUND,
    OUT_OF_RANGE,
    UNAVAILABLE,
    Csi,
    eventually,
    read_write_many,
    run,
    varint,
)


class Driver(Csi):
    def __init__(self, folder):
        super().__init__(folder / "controller")
        self.folder, self.processes, self.node = folder, {}, Csi(folder / "node", "Node")

    def start(self, part, prefix=()):
        command = [*prefix, "quarry", "--cluster", self.folder / "csi.toml", "csi", part, "--endpoint", self.folder / part]
        command += ["--node-id", self.folder.name, "--mounter", self.folder / "mounter"] if part == "node" else []
        command += ["--node-gone", f'test -e {self.folder}/gone-"$1"'] if part == "node" else []
        self.processes[part] = subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True)
        assert self.processes[part].stdout.readline()

    def kill(self, part):
        os.killpg(self.processes[part].pid, signal.SIGKILL)
        self.processes[part].wait()

    def stage(self, volume, mode=1, status=0):
        request = {1: volume, 3: self.folder / f"staged-{volume}", 4: {2: {}, 3: {1: mode}}}
        return self.node.call("NodeStageVolume", request, status)

    def unstage(self, volume):
        self.node.call("NodeUnstageVolume", {1: volume, 2: self.folder / f"staged-{volume}"})

    def publish(self, volume, pod, group="", read_only=False, status=0):
        staged, target = self.folder / f"staged-{volume}".replace("/", ""), self.folder / pod
        request = {1: volume, 3: staged, 4: target, 5: read_write_many(group=group), 6: read_only}
        self.node.call("NodePublishVolume", request, status)
        return target


@pytest.fixture(scope="module")
def driver(cluster, tmp_path_factory):
    driver = Driver(tmp_path_factory.mktemp("csi"))
    run("quarry", "mkdir", "--shard", 1, "/kubernetes")
    run("quarry", "user", "add", "csi", "--out", driver.folder / "csi.toml")
    run("quarry", "user", "superuser", "csi", "/kubernetes")
    for part in ("controller", "mounter", "node"):
        driver.start(part)
    yield driver
    for part in driver.processes:
        driver.kill(part)
    for line in Path("/proc/mounts").read_text().splitlines():
        if line.split()[1].startswith(str(driver.folder)):
            run("umount", "-l", line.split()[1])


@pytest.fixture
def other(driver, tmp_path_factory):
    """A second node, with its own mount table."""
    other = Driver(tmp_path_factory.mktemp("other"))
    run("cp", driver.folder / "csi.toml", other.folder)
    unmount = "umount -a -l -i -t fuse.quarry"
    other.start("mounter", ["unshare", "--mount", "sh", "-c", f'{unmount}; exec "$@"', "sh"])
    other.inside = ["nsenter", "--mount", f"--target={other.processes['mounter'].pid}"]
    other.start("node", other.inside)
    yield other
    run(*other.inside, *unmount.split())
    for part in other.processes:
        other.kill(part)


def test_sanity(driver, tmp_path):
    flags = {"endpoint": driver.node.socket, "controllerendpoint": driver.socket}
    flags |= {"mountdir": tmp_path / "target", "stagingdir": tmp_path / "staged"}
    output = run("csi-sanity", "--ginkgo.no-color", *(f"--csi.{name}={value}" for name, value in flags.items()))
    print(output[-200:])
    assert " 0 Failed" in output and " 0 Passed" not in output


AS_A_POD = """
import os, shutil
os.mkdir("private", 0o700)
os.symlink("file", "private/link")
file = os.open("private", os.O_TMPFILE | os.O_RDWR, 0o600)
os.write(file, b"x" * 300_000)
os.fchmod(file, 0o400)
os.link(f"/proc/self/fd/{file}", "private/file", src_dir_fd=file, follow_symlinks=True)
os.link("private/file", "private/second")
os.mkdir("gone")
file = os.open(shutil.copy2("private/file", "gone"), os.O_RDONLY)
os.unlink("gone/file")
os.fchmod(file, 0o600)
os.rmdir("gone")
assert os.read(file, 10**6) == b"x" * 300_000
"""


def test_copies_keep_owners_and_outlive_their_source(driver):
    driver.create("first", 8 * MIB, mode=" 0750\n", files="100", undelete="off")
    first = driver.publish("first", "first", group="777")
    pod = {"cwd": first, "user": 1234, "group": 1234}
    run("/usr/bin/python3", "-c", AS_A_POD, extra_groups=[777], **pod)
    assert "denied" in run("touch", "other", extra_groups=[], fails=True, **pod)
    assert varint(8 * MIB) in driver.node.call("NodeGetVolumeStats", {1: "first", 2: first})
    assert os.statvfs(first).f_files == 100

    def tree(top):
        return sorted(run("find", top, "-printf", "%P %U:%G %m %n %s\n").splitlines())

    before = tree(first)
    assert "private/file 1234:777 400 2 300000" in before
    driver.call("CreateSnapshot", {1: "first", 2: "monday"})
    assert "source has" in driver.create("clone", 1000, source={2: {1: "first"}}, status=OUT_OF_RANGE)
    driver.create("clone", 8 * MIB, source={2: {1: "first"}})
    for _ in range(2):
        driver.call("DeleteVolume", {1: "first"})
        driver.create("restored", 8 * MIB, source={1: {1: "monday"}})
    driver.call("DeleteSnapshot", {1: "monday"})
    assert "first" not in run("quarry", "ls", "/kubernetes/volumes")
    for name in ("clone", "restored"):
        copy = driver.publish(name, name, read_only=True)
        assert tree(copy) == before and (copy / "private/link").read_bytes() == b"x" * 300_000
        assert "Read-only" in run("touch", copy / "new", fails=True)


def test_a_restart_keeps_mounts_and_a_dead_mount_is_replaced(driver):
    driver.create("shared", 8 * MIB)
    old = driver.publish("shared", "old")
    with open(old / "file", "w") as file:
        driver.kill("node")
        driver.start("node")
        file.write("kept")
    run("quarry", "umount", "--force", driver.folder / "staged-shared")
    eventually(lambda: "not connected" in run("df", old, fails=True))
    assert (driver.publish("shared", "new") / "file").read_text() == "kept"
    driver.node.call("NodeUnpublishVolume", {1: "shared", 2: old})
    assert "old" not in os.listdir(driver.folder)


def test_one_node_has_a_volume_until_it_unstages_or_is_gone(driver, other):
    driver.call("CreateVolume", {1: "mixed", 3: [{2: {}, 3: {1: mode}} for mode in (1, 5)]})
    driver.stage("mixed")
    other.stage("mixed")

    driver.create("once", 8 * MIB, mode="750", uid="7")
    driver.stage("once")
    old = driver.publish("once", "once")
    (old / "file").write_text("first")
    for mode in (1, 2, 6, 7):
        assert f"node '{driver.folder.name}'" in other.stage("once", mode, FAILED_PRECONDITION)
    other.publish("once", "pod", status=FAILED_PRECONDITION)
    driver.kill("node")
    other.stage("once", status=FAILED_PRECONDITION)
    run("umount", old, driver.folder / "staged-once")
    (other.folder / f"gone-{driver.folder.name}").touch()
    other.stage("once")
    assert run(*other.inside, "cat", other.folder / "staged-once/file") == "first"
    driver.start("node")
    driver.unstage("once")
    assert f"node '{other.folder.name}'" in driver.stage("once", status=FAILED_PRECONDITION)
    other.unstage("once")
    driver.stage("once")
    assert (driver.publish("once", "again") / "file").read_text() == "first"


def test_a_copy_has_the_capacity_of_its_source(driver):
    def size(snapshot, mebibytes):
        return b"\x08" + varint(mebibytes * MIB) in driver.call("ListSnapshots", {4: snapshot})

    driver.create("sized", 8 * MIB)
    # As release 0.3.0 took it.
    run("quarry", "snapshot", "create", "/kubernetes/volumes/sized", "csi-old")
    run("quarry", "ln", "-s", "../volumes/sized", "/kubernetes/snapshots/old")
    assert size("old", 8)
    assert varint(8 * MIB) in driver.call("CreateSnapshot", {1: "sized", 2: "new"})
    driver.call("ControllerExpandVolume", {1: "sized", 2: {1: 9 * MIB}})
    assert varint(9 * MIB) in driver.create("sized-clone", MIB, source={2: {1: "sized"}})
    driver.call("DeleteVolume", {1: "sized"})
    assert size("new", 8) and size("old", 9)
    for _ in range(2):
        assert varint(9 * MIB) in driver.create("sized-old", 1, source={1: {1: "old"}})


def test_the_controller_listens_before_it_is_ready(driver, tmp_path):
    socket, user = driver.folder / "early", tmp_path / "early.toml"
    run("quarry", "user", "add", "early", "--out", user)
    identity = Csi(socket, "Identity")
    command = ["quarry", "--cluster", user, "csi", "controller", "--root=/late", "--endpoint", socket]
    with subprocess.Popen(command) as process:
        try:
            assert eventually(lambda: identity.call("Probe", {})) == b"\x0a\x00"
            Csi(socket).create("early", MIB, status=UNAVAILABLE)
            run("quarry", "mkdir", "/late")
            run("quarry", "user", "superuser", "early", "/late")
            eventually(lambda: identity.call("Probe", {}).endswith(b"\x01"))
        finally:
            process.kill()


def test_bad_requests_name_their_cause_and_change_nothing(driver, tmp_path):
    for name, value in {"colour": "red", "mode": "999", "uid": "anna", "files": "0", "undelete": "soon"}.items():
        assert f"parameter {name}" in driver.create("bad", MIB, status=INVALID_ARGUMENT, **{name: value})
    assert "subdir" in driver.create("bad", MIB, flags=["ro,subdir=/"], status=INVALID_ARGUMENT)
    assert "bad" not in run("quarry", "ls", "/kubernetes/volumes")
    assert driver.create("../odd name", MIB) == driver.create("../odd name", MIB)
    driver.create("../odd name", MIB, mode="700", status=ALREADY_EXISTS)
    run("quarry", "mkdir", "-p", "/kubernetes/data")
    run("quarry", "ln", "-s", "/kubernetes", "/kubernetes/volumes/link")
    for volume in ("..", "link", "../volumes/..", "x" * 5000):
        driver.call("DeleteVolume", {1: volume})
        driver.publish(volume, "outside", status=NOT_FOUND)
    assert run("quarry", "ls", "/kubernetes").split() == ["data", "snapshots", "volumes"]
    assert "not an admin" in run("quarry", "csi", "controller", "--endpoint", tmp_path / "socket", fails=True)


def test_the_rights_of_a_node_end_at_its_subtree(driver, mount, tmp_path):
    options = f"containers,cluster={driver.folder}/csi.toml"
    assert "superuser" in run("quarry", "mount", "-o", options, tmp_path, fails=True)
    run("quarry", "mkdir", "-p", "-m", 777, "/kubernetes/leaving/open")
    with mount(f"{options},subdir=/kubernetes/leaving") as place:
        run("quarry", "mv", "/kubernetes/leaving", "/")
        assert "denied" in run("mkdir", place / "new", fails=True)
        (place / "open/new").mkdir()
        assert (place / "open/new").stat().st_uid != 0
