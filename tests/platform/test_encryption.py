"""Runs servers on fscrypt, and on LUKS in a guest kernel."""

import os
import re
import signal

from harness import MIB, eventually, in_guest, run
from sites import Servers

MARKER = "a-secret-marker"


def test_fscrypt(tmp_path):
    assert os.environ["ENCLOSED"], "this writes /etc/fscrypt.conf"
    image, top, key = tmp_path / "image", tmp_path / "top", tmp_path / "key"
    key.write_bytes(os.urandom(32))
    run("mkfs.ext4", "-b", 4096, "-O", "encrypt", image, "2G")
    top.mkdir()
    run("mount", "-o", "loop", image, top)
    run("fscrypt", "setup", "--quiet", "--force", "--time=1ms")
    run("fscrypt", "setup", "--quiet", top)
    for name in "site", "disk", "empty":
        (top / name).mkdir()
        run("fscrypt", "encrypt", "--quiet", "--source=raw_key", f"--key={key}", f"--name={name}", top / name)
    (top / "control").write_text("a-plain-marker")

    def reported():
        return {os.path.basename(one["path"]): one["encryption"] for one in site.json("status")["encryption"]["directories"]}

    def configure(*disks):
        config = site.folder / "dataserver-1/dataserver.toml"
        tables = "".join(f"[[disks]]\npath = '{top / disk}'\n" for disk in disks)
        config.write_text(config.read_text().split("[[disks]]")[0] + tables)

    with Servers(top / "site", "--disk", top / "disk") as site:
        for count in 1, 1000, 200_000:
            site("put", "-", f"/{MARKER}-{count}", input=MARKER * count)
        eventually(lambda: site("cluster", "require-encryption", "on"), 20)
        assert set(reported().values()) == {"fscrypt"}
        assert site.json("disk", "list")[0]["encryption"] == "fscrypt"

        configure("disk", "plain")
        site.processes["dataserver-1"].send_signal(signal.SIGHUP)
        eventually(lambda: "plain of dataserver 1 is not encrypted" in str(site.json("status")["problems"]), 20)
        assert "not encrypted" in site("cluster", "require-encryption", "on", fails=True)
        site.stop("dataserver-1")
        site.start("dataserver-1")
        assert not (top / "plain").exists()
        site("metaserver", "add", "127.0.0.1:7412", "--out", top / "second")
        second = "quarry", "metaserver", "run", "--config", top / "second/metaserver.toml"
        assert "require-encryption" in run(*second, fails=True, timeout=60)
        site("metaserver", "remove", 2)
        (top / "plain").mkdir()
        run("setfattr", "-n", "user.quarry.encrypted", top / "plain")
        eventually(lambda: reported().get("plain") == "declared", 20)

        site.stop("dataserver-1")
        configure("disk", "empty/new")
        for name in "disk", "empty":
            run("fscrypt", "lock", top / name)
        site.start("dataserver-1")
        eventually(lambda: reported().get("disk") == reported().get("new") == "locked", 20)
        assert "disk of dataserver 1 is locked" in str(site.json("status")["problems"])
        assert len(site.json("disk", "list")) == 1
        for is_in_use in False, True:
            if is_in_use:
                run("fscrypt", "lock", top / "disk", fails=True)
                eventually(lambda: "locked" in str(site.json("disk", "list")[0]["failed"]), 20)
            run("fscrypt", "unlock", f"--key={key}", top / "disk")
            eventually(lambda: site.json("disk", "list")[0]["up"], 120)
            assert site("cat", f"/{MARKER}-200000") == MARKER * 200_000

        # The page cache keeps the good bytes while the device has bad ones.
        [chunk] = [path for path in (top / "disk/chunks").glob("*/*") if path.stat().st_size > MIB]
        good = chunk.read_bytes()
        extents = re.findall(r"(?m)^ *\d+: *(\d+)\.\. *(\d+): *(\d+)", run("filefrag", "-sv", chunk))
        [block] = [int(start) + 50 - int(first) for first, last, start in extents if int(first) <= 50 <= int(last)]
        run("dd", "if=/dev/urandom", f"of={image}", "bs=4K", f"seek={block}", "count=1", "conv=notrunc")
        assert chunk.read_bytes() == good
        site("scrub", "start")
        eventually(lambda: "1 bad replica" in str(site.json("status")["problems"]), 60)

    run("fscrypt", "lock", top / "site")
    assert "locked" in run(*site.server("metaserver-1"), fails=True)
    run("umount", top)
    assert set(run("grep", "-aoF", "-e", MARKER, "-e", "a-plain-marker", "-z", image).split("\0")) == {"a-plain-marker", ""}


def test_luks(tmp_path):
    in_guest("luks.sh", tmp_path)
