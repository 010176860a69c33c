"""Starts CephFS with one monitor, one MDS and a BlueStore OSD on a file for each data server."""

import mmap
import os
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .meter import MIB
from .sandbox import Command, Network, run
from .systems import COPIES, System

# The capabilities of each key, by service.
KEYS = {
    "mon.": {"mon": "allow *"},
    "client.admin": dict.fromkeys(("mon", "osd", "mds"), "allow *"),
    "mds.a": {"mon": "allow profile mds", "osd": "allow *", "mds": "allow"},
}
OSD_KEY = {"mon": "allow profile osd", "osd": "allow *"}


def write_zeros(path: Path, mib: int) -> None:
    """Allocates an OSD's device. In a sparse file, every sync would also commit the local file system's journal."""
    block = mmap.mmap(-1, 16 * MIB)
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DIRECT, 0o600)
    for _ in range(mib // 16):
        os.write(file, block)
    os.fsync(file)
    os.close(file)


class CephFs(System):
    """Journals a request before it replies, and encrypts all connections. By default it does neither."""

    slow_start = True

    def __init__(self, program: Path, home: Path, network: Network, osd_mib: int) -> None:
        super().__init__(program, home, network)
        self.osd_mib = osd_mib
        self.osds = {f"osd.{number}": host for number, host in enumerate(network.data)}
        self.fsid = str(uuid.uuid4())
        self.monitor = f"[v2:{network.metadata.address}:3300]"

    def command(self, name: str, *arguments: str | Path | int) -> Command:
        # Ceph's systemd units set this cache size.
        variables = [f"CEPH_CONF={self.home}/ceph.conf", f"TCMALLOC_MAX_TOTAL_THREAD_CACHE_BYTES={128 * MIB}"]
        return ["env", *variables, self.program / "usr/bin" / name, *arguments]

    def tool(self, name: str, *arguments: str | Path | int) -> str:
        return run(self.command(name, *arguments), self.network.metadata)

    def configure(self) -> None:
        libraries = next(self.program.glob("usr/lib/*/rados-classes")).parent
        settings = {
            "fsid": self.fsid,
            "mon_host": self.monitor,
            "keyring": self.home / "keyring",
            "plugin_dir": libraries / "ceph",
            "erasure_code_dir": libraries / "ceph/erasure-code",
            "osd_class_dir": libraries / "rados-classes",
            **dict.fromkeys(("run_dir", "crash_dir"), self.home),
            **{f"{role}_data": self.home / "$name" for role in ("mon", "mds", "osd")},
            **dict.fromkeys(("log_to_file", "mon_cluster_log_to_file", "ms_bind_msgr1", "mds_early_reply"), "false"),
            **{f"ms_{kind}_mode": "secure" for kind in ("client", "cluster", "service")},
            "mon_data_avail_crit": 0,
            # Every write waits for three copies, which may be on one host.
            **dict.fromkeys(("osd_pool_default_size", "osd_pool_default_min_size"), COPIES),
            "osd_crush_chooseleaf_type": 0,
            "bluestore_block_size": self.osd_mib * MIB,
            # BlueStore bypasses the page cache, from which the other systems read.
            "bluestore_default_buffered_write": "true",
            "bluestore_debug_enforce_settings": "ssd",
        }
        lines = ["[global]", *(f"{key} = {value}" for key, value in settings.items())]
        for name, host in {"mds": self.network.metadata, **self.osds}.items():
            lines += [f"[{name}]", *(f"{side}_addr = {host.address}" for side in ("public", "cluster"))]
        (self.home / "ceph.conf").write_text("\n".join(lines) + "\n")
        lines = []
        for name, capabilities in (KEYS | dict.fromkeys(self.osds, OSD_KEY)).items():
            lines += [f"[{name}]", f"key = {self.tool('ceph-authtool', '--gen-print-key').strip()}"]
            lines += [f'caps {service} = "{allowed}"' for service, allowed in capabilities.items()]
        (self.home / "keyring").write_text("\n".join(lines) + "\n")

    def daemon(self, role: str, name: str | int) -> None:
        host = self.osds.get(f"{role}.{name}", self.network.metadata)
        self.spawn(f"{role}.{name}", host, self.command(f"ceph-{role}", "--foreground", "--id", name))

    def start_osd(self, number: int) -> None:
        identity, directory = str(uuid.uuid4()), self.home / f"osd.{number}"
        directory.mkdir()
        self.tool("ceph", "osd", "new", identity, number)
        write_zeros(directory / "block", self.osd_mib)
        self.tool("ceph-osd", "--id", number, "--mkfs", "--osd-uuid", identity)
        self.daemon("osd", number)

    def start(self) -> None:
        self.configure()
        monmap = self.home / "monmap"
        self.tool("monmaptool", monmap, "--create", "--fsid", self.fsid, "--addv", "a", self.monitor)
        self.tool("ceph-mon", "--id", "a", "--mkfs", "--monmap", monmap)
        self.daemon("mon", "a")
        self.daemon("mds", "a")
        with ThreadPoolExecutor() as threads:
            list(threads.map(self.start_osd, range(len(self.osds))))
        for pool, groups in (("metadata", 16), ("data", 32 if len(self.osds) == COPIES else 128)):
            self.tool("ceph", "osd", "pool", "create", pool, groups)
        self.tool("ceph", "fs", "new", "bench", "metadata", "data")
        self.servers[1].wait_until("an active MDS", lambda: "up:active" in self.tool("ceph", "mds", "stat"), pause=0.3)

    def mount_command(self, mountpoint: Path) -> Command:
        return self.command("ceph-fuse", "-f", mountpoint)

    def require_copies(self, length: int) -> None:
        """The pools' minimum size enforces three copies."""

    def fill_page_cache(self) -> None:
        """The OSDs have caches of their own."""
