"""Runs the manual's recipes for the kernel's NFS server and for Samba."""

import os
import subprocess
from pathlib import Path

from harness import REPOSITORY, eventually, in_guest, run

MANUAL = (REPOSITORY / "docs/connect/nfs-and-smb.md").read_text()


def block(language):
    return MANUAL.split(f"```{language}\n")[1].split("```")[0]


def test_nfs(tmp_path):
    assert os.environ["ENCLOSED"], "the guest kernel can write to every file"
    Path("/etc/exports").write_text(block("text").replace("10.0.0.0/24", "127.0.0.1").replace("rw,", "rw,no_root_squash,"))
    (tmp_path / "restart.sh").write_text(block("sh"))
    Path("/etc/nfs.conf.d").mkdir(exist_ok=True)
    Path("/etc/nfs.conf.d/quarry.conf").write_text(block("conf"))
    in_guest("nfs.sh", tmp_path)


def test_samba(mount, tmp_path):
    assert os.environ["ENCLOSED"], "this adds a user, and replaces Samba's configuration"
    run("quarry", "mkdir", "-m", 1777, "/share")
    run("useradd", "--uid", 4321, "anna")
    for folder in (tmp_path, tmp_path.parent, tmp_path.parent.parent):
        folder.chmod(0o755)
    with mount("export,async,subdir=/share") as place:
        Path("/etc/samba/smb.conf").write_text(block("ini").replace("/srv/share", str(place)))
        Path("/run/samba").mkdir(exist_ok=True)
        run("smbpasswd", "-s", "-a", "anna", input="secret\nsecret\n")
        server = subprocess.Popen(["smbd", "--foreground"], stdin=subprocess.DEVNULL)

        def smb(commands):
            return run("smbclient", "//127.0.0.1/share", "-U", "anna%secret", "-c", commands, cwd=tmp_path)

        eventually(lambda: smb("ls"), 30)
        smb("mkdir dir; put /bin/bash new; rename new dir/file")
        assert (place / "dir/file").stat().st_uid == 4321
        run("quarry", "schedule", "add", "/share", "--every", "1d", "--keep", "7d")
        run("quarry", "schedule", "run", "/share")
        eventually(lambda: os.listdir(place / ".snapshot"))
        smb("put /bin/ls dir/file")
        version = min(line for line in smb("allinfo dir/file").splitlines() if line.startswith("@GMT"))
        smb(f"get {version}/dir/file old; get dir/file current; rm dir/file")
        run("cmp", tmp_path / "old", "/bin/bash")
        run("cmp", tmp_path / "current", "/bin/ls")
        assert not os.listdir(place / "dir")
        server.terminate()
        server.wait()
