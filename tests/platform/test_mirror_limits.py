"""Mirrors over a link with a round trip of 100 ms, and to a standby that fills up."""

import fcntl
import os
import queue
import struct
import threading
import time
from contextlib import suppress

import pytest
from harness import MIB, eventually, run
from sites import Dev, Servers, assert_equal

TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001


class Link:
    """Connects this network namespace with a new one, and counts the bytes in both directions."""

    def __init__(self, namespace):
        self.carried, self.prefix = 0, ("nsenter", f"--net={namespace}")
        namespace.touch()
        run("unshare", f"--net={namespace}", "ip", "link", "set", "lo", "up")
        ends = [os.open("/dev/net/tun", os.O_RDWR) for _ in range(2)]
        for end, name in zip(ends, (b"near", b"far")):
            fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH22x", name, IFF_TUN_NO_PI))
        run("ip", "link", "set", "far", "netns", namespace)
        for prefix, name, address in ((), "near", "10.96.0.1/24"), (self.prefix, "far", "10.96.0.2/24"):
            run(*prefix, "ip", "address", "add", address, "dev", name)
            run(*prefix, "ip", "link", "set", name, "up", "txqueuelen", 20000)
        for source, target in ends, reversed(ends):
            packets = queue.SimpleQueue()
            for work, end in (self.receive, source), (self.deliver, target):
                threading.Thread(target=self.until_removed, args=(work, end, packets), daemon=True).start()

    def until_removed(self, work, *arguments):
        with suppress(OSError):
            work(*arguments)

    def receive(self, end, packets):
        while packet := os.read(end, 1 << 16):
            self.carried += len(packet)
            packets.put((time.monotonic() + 0.05, packet))

    def deliver(self, end, packets):
        while True:
            due, packet = packets.get()
            if (wait := due - time.monotonic()) > 0:
                time.sleep(wait)
            os.write(end, packet)


@pytest.fixture
def link(tmp_path):
    yield Link(tmp_path / "net")
    run("umount", tmp_path / "net")


def test_a_distant_source(tmp_path, link):
    def sent():
        before = link.carried
        print(standby.mirror(primary, "/data"), link.carried - before, "bytes on the link")
        return link.carried - before

    top = tmp_path / "mount/data"
    with Servers(tmp_path / "a", host="10.96.0.2", prefix=link.prefix) as primary, Dev(tmp_path / "b") as standby:
        top.parent.mkdir()
        run(*link.prefix, *primary.command("mount", top.parent))
        try:
            for number in range(3000):
                (top / f"tree/{number % 300}").mkdir(parents=True, exist_ok=True)
                (top / f"tree/{number % 300}/{number}").write_bytes(os.urandom(4096))
            primary("volume", "create", "/data/volume", "--size=10G")
            with (top / "volume").open("r+b", buffering=0) as volume:
                for offset in range(0, 10 << 30, MIB):
                    os.pwrite(volume.fileno(), os.urandom(4096), offset)
            assert sent() > 50 * MIB
            run("dd", "if=/dev/urandom", f"of={top}/volume", "bs=4K", "seek=70001", "count=1", "conv=notrunc")
            (top / "tree").rename(top / "moved")
            assert sent() < MIB
            assert_equal(top / "moved", standby.root / "data/moved")
            run("cmp", "-n", 300 * MIB, top / "volume", standby.root / "data/volume")
        finally:
            run("quarry", "umount", "--force", top.parent)


def test_a_long_file_resumes_and_a_full_standby_keeps_its_snapshot(tmp_path):
    (tmp_path / "b").mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=700M", "tmpfs", tmp_path / "b")
    with Dev(tmp_path / "a") as primary, Servers(tmp_path / "standby", "--disk", tmp_path / "b/disk") as standby:
        primary("mkdir", "/data")
        (tmp_path / "file").write_bytes(os.urandom(250 * MIB))
        primary("put", tmp_path / "file", "/data/file")
        words = "mirror", "run", "/data", "/data", "--from", primary.file
        with standby.running(*words, "--bwlimit=16M"):
            eventually(lambda: standby("find", "/data", "-size", "+60M"))
        assert "incomplete" in standby("mirror", "promote", "/data", fails=True)
        assert 0 < standby.mirror(primary, "/data")["bytes"] < 200 * MIB

        for name in "abc":
            primary("cp", "/data/file", f"/data/{name}")
        primary("mv", "/data/file", "/data/moved")
        assert "the target is full" in standby(*words, fails=True)
        assert standby.json("mirror", "status")[0]["state"] == "failing"
        standby("mirror", "promote", "/data")
        assert standby("ls", "-A", "/data") == "file\n"
        standby("check", tmp_path / "file", "/data/file")
    run("umount", tmp_path / "b")
