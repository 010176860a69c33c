"""Starts and stops each file system, with three copies."""

import json
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .meter import Sample, busy_cores, excluding, measure
from .sandbox import (
    COMMAND_TIMEOUT,
    Command,
    Failed,
    Host,
    Network,
    log,
    run,
    tail,
    wait_until,
)

COPIES = 3

# A measurement waits up to this many seconds for the load to fall below this many cores.
SETTLE_SECONDS = 3
QUIET_CORES = 0.15

JVM_OPTIONS = "HADOOP_OPTS=-Xmx2g -XX:-UsePerfData"


@dataclass
class Server:
    """A background process and its log."""

    process: subprocess.Popen[bytes]
    log: Path

    def wait_until(self, what: str, condition: Callable[[], bool], pause: float = 0.05) -> None:
        def holds() -> bool:
            if self.process.poll() is not None:
                raise Failed(f"it exited with {self.process.returncode}")
            return condition()

        try:
            wait_until(what, holds, pause=pause)
        except Failed as error:
            raise Failed(f"{self.log.stem}: {error}\n{tail(self.logged())}") from None

    def logged(self) -> str:
        return self.log.read_text(errors="replace")

    def wait_for_line(self, text: str, count: int = 1) -> None:
        self.wait_until(f"'{text}'", lambda: self.logged().count(text) >= count, pause=0.01)

    def ask(self, *words: str | float) -> str:
        """Sends a line to a process that has pipes, and returns its reply."""
        requests, replies = self.process.stdin, self.process.stdout
        assert requests and replies
        requests.write(" ".join(map(str, words)).encode() + b"\n")
        requests.flush()
        if not select.select([replies], [], [], COMMAND_TIMEOUT)[0]:
            self.stop(0)
        if not (reply := replies.readline()):
            raise Failed(f"{self.log.stem} failed or hung:\n{tail(self.logged())}")
        return reply.decode()

    def stop(self, grace: float) -> None:
        """Sends SIGTERM, and SIGKILL after `grace` seconds."""
        if grace:
            self.process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(grace)
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(10)


class System:
    """A file system whose state is in `home`. `program` is what install.sh printed."""

    # Whether starting and warming the system takes too long to repeat it in each round.
    slow_start = False

    def __init__(self, program: Path, home: Path, network: Network) -> None:
        self.program = program
        self.home = home
        self.network = network
        self.servers: list[Server] = []
        self.mounts: dict[tuple[int, tuple[str, ...]], Path] = {}
        self.unmounts = ExitStack()

    def start(self) -> None:
        """Returns when the system stores three copies."""
        raise NotImplementedError

    def mount_command(self, mountpoint: Path) -> Command:
        """The command that mounts the system and stays in the foreground."""
        raise NotImplementedError

    def stop(self) -> None:
        for server in reversed(self.servers):
            server.stop(0)
        self.unmounts.close()

    def settle(self) -> float:
        """Waits for write-back, and for background work such as deletions and JIT compilation. Returns the load."""
        run(["sync", "--file-system", self.home])
        deadline = time.monotonic() + SETTLE_SECONDS
        while (load := busy_cores()) > QUIET_CORES:
            if time.monotonic() > deadline:
                log(f"warning: background work still takes {load:.2f} cores")
                break
        return load

    def latest_logs(self) -> str:
        """The ends of the logs that changed last, to explain a failure."""
        servers = sorted(self.servers, key=lambda server: server.log.stat().st_mtime)[-3:]
        return "\n".join(f"{s.log.name}: {line}" for s in servers for line in s.logged().splitlines()[-4:])

    def spawn(self, name: str, host: Host, command: Command, pipes: bool = False) -> Server:
        log = self.home / f"{name}.log"
        with log.open("wb") as file:
            process = subprocess.Popen(
                host.command(command),
                cwd=self.home,
                stdin=subprocess.PIPE if pipes else subprocess.DEVNULL,
                stdout=subprocess.PIPE if pipes else file,
                stderr=file,
                start_new_session=True,
            )
        self.servers.append(Server(process, log))
        return self.servers[-1]

    @contextmanager
    def mounted(self, *options: str, host: Host | None = None) -> Iterator[Path]:
        """A new mount, so nothing is cached on the client."""
        mountpoint = self.home / f"mount-{len(self.servers)}"
        mountpoint.mkdir()
        daemon = self.spawn(mountpoint.name, host or self.network.client, [*self.mount_command(mountpoint), *options])
        entry = f"/{self.home.name}/{mountpoint.name} "
        daemon.wait_until("the mount", lambda: entry in Path("/proc/self/mounts").read_text())
        try:
            yield mountpoint
        finally:
            with suppress(Failed):
                run(["umount", "--lazy", "--no-canonicalize", mountpoint])
            # A client that is killed keeps its leases.
            with suppress(subprocess.TimeoutExpired):
                daemon.process.wait(15)
            daemon.stop(0)

    def mount(self, number: int, *options: str) -> Path:
        """A mount that has written and read some files, and stays until the system stops."""
        key = (number, options)
        if key not in self.mounts:
            root = self.mounts[key] = self.unmounts.enter_context(self.mounted(*options))
            on_mount("warm", root / f"warm-{root.name}")
        return self.mounts[key]

    def stored_files(self) -> Iterator[Path]:
        for directory, subdirectories, names in os.walk(self.home):
            subdirectories[:] = [name for name in subdirectories if not name.startswith("mount-")]
            yield from (path for name in names if (path := Path(directory, name)).is_file())

    def require_copies(self, length: int) -> None:
        """Fails unless the servers' files are large enough for three copies of `length` bytes."""
        stored = 0
        for path in self.stored_files():
            with suppress(FileNotFoundError):
                stored += path.stat().st_size
        if stored < COPIES * length:
            raise Failed(f"the servers store {stored} bytes, too few for {COPIES} copies of {length}")

    def fill_page_cache(self) -> None:
        """Caches every copy, whichever a client will choose and however it was written."""
        for path in self.stored_files():
            with suppress(FileNotFoundError), path.open("rb") as file, open(os.devnull, "wb") as sink:
                shutil.copyfileobj(file, sink)


def on_mount(*arguments: str | Path | int) -> Sample:
    """Runs an operation of files.py."""
    return Sample(**json.loads(run([sys.executable, "-m", "harness.files", *arguments])))


class Quarry(System):
    """Runs with its default settings."""

    def __init__(self, program: Path, home: Path, network: Network, metaservers: int = 1) -> None:
        super().__init__(program, home, network)
        self.metaservers = metaservers
        self.prefix: Command = [program, "--cluster", home / "cluster/client.toml"]
        self.by_name: dict[str, Server] = {}

    def start(self) -> None:
        init: list[str | Path] = [self.program, "cluster", "init", self.home / "cluster"]
        for number in range(self.metaservers):
            init += ["--metaserver", f"{self.network.metadata.address}:{7410 + number}"]
        for number, host in enumerate(self.network.data):
            init += ["--dataserver", f"{host.address}:{7420 + number}"]
        run(init)
        for number in range(self.metaservers):
            self.start_server("metaserver", number + 1)
        for number in range(len(self.network.data)):
            self.start_server("dataserver", number + 1)
        for server in self.servers:
            server.wait_for_line("ready")
        wait_until("a clean cluster", self.is_clean, pause=0.2)

    def is_clean(self) -> bool:
        """Several machines with a single metaserver never count as healthy, so this looks at the data alone."""
        pools = self.json("status")["pools"]
        return bool(pools) and all(pool["clean"] == pool["pg_count"] for pool in pools)

    def start_server(self, role: str, number: int) -> Server:
        name = f"{role}-{number}"
        command: list[str | Path] = [self.program, role, "run", "--config", self.home / f"cluster/{name}/{role}.toml"]
        host = self.network.metadata
        if role == "dataserver":
            command += ["--host", name]
            host = self.network.data[number - 1]
        self.by_name[name] = self.spawn(name, host, command)
        return self.by_name[name]

    def mount_command(self, mountpoint: Path) -> Command:
        return [*self.prefix, "mount", "--foreground", mountpoint]

    def cli(self, *arguments: str | Path | int) -> None:
        run([*self.prefix, *arguments], self.network.client, discard=True)

    def json(
        self,
        *arguments: str | Path | int,
        env: Mapping[str, str] | None = None,
        timeout: float | None = COMMAND_TIMEOUT,
    ) -> Any:
        return json.loads(run([*self.prefix, *arguments, "--json"], self.network.client, env, timeout))

    def timed(self, amount: int, *arguments: str | Path | int) -> Sample:
        def work() -> int:
            self.cli(*arguments)
            return amount

        return measure(work)


class MooseFs(System):
    """Syncs its change log before it replies, and chunks in the background. By default it syncs neither."""

    def configure(self, name: str, **settings: str | Path | int) -> Path:
        state = self.home / name
        state.mkdir()
        settings.update(WORKING_USER="root", WORKING_GROUP="root", DATA_PATH=state, NICE_LEVEL=0)
        config = state / "config"
        config.write_text("".join(f"{key} = {value}\n" for key, value in settings.items()))
        return config

    def start(self) -> None:
        address = self.network.metadata.address
        (self.home / "exports").write_text("* / rw,alldirs,admin,maproot=0:0\n")
        (self.home / "topology").write_text("")
        config = self.configure(
            "master",
            EXPORTS_FILENAME=self.home / "exports",
            TOPOLOGY_FILENAME=self.home / "topology",
            CHANGELOG_SAVE_MODE=2,
            MATOML_LISTEN_HOST=address,
            MATOCS_LISTEN_HOST=address,
            MATOCL_LISTEN_HOST=address,
        )
        shutil.copy(self.program / "var/lib/mfs/metadata.mfs.empty", config.with_name("metadata.mfs"))
        master = self.spawn("master", self.network.metadata, [self.program / "usr/sbin/mfsmaster", "-f", "-c", config])
        master.wait_for_line("initialized properly")
        for number, host in enumerate(self.network.data):
            disk = self.home / f"disk-{number}"
            disk.mkdir()
            disk.with_suffix(".list").write_text(f"{disk}\n")
            config = self.configure(
                f"chunkserver-{number}",
                HDD_CONF_FILENAME=disk.with_suffix(".list"),
                HDD_FSYNC_BEFORE_CLOSE=1,
                MASTER_HOST=address,
                CSSERV_LISTEN_HOST=host.address,
                CSSERV_LISTEN_PORT=9422 + number,
            )
            self.spawn(config.parent.name, host, [self.program / "usr/sbin/mfschunkserver", "-f", "-c", config])
        master.wait_for_line("chunkserver register end", len(self.network.data))
        with self.mounted() as mountpoint:
            run([self.program / "usr/bin/mfssetgoal", COPIES, mountpoint], self.network.client)

            def stores_all_copies() -> bool:
                probe = mountpoint / "probe"
                run(["rm", "-f", probe])
                run(["cp", config, probe])
                copies = run([self.program / "usr/bin/mfsfileinfo", probe], self.network.client)
                return copies.count("status:VALID") == COPIES

            master.wait_until("three chunkservers", stores_all_copies, pause=0.1)

    def mount_command(self, mountpoint: Path) -> Command:
        address = self.network.metadata.address
        return [self.program / "usr/bin/mfsmount", mountpoint, "-f", "-H", address, "-o", "mfsnice=0"]


class SeaweedFs(System):
    """Has no setting that syncs its metadata, so it runs as it comes."""

    slow_start = True

    def weed(self, name: str, host: Host, role: str, *options: str) -> Server:
        (self.home / name).mkdir()
        addresses = [f"-ip={host.address}", f"-ip.bind={host.address}"]
        return self.spawn(name, host, [self.program, "-logtostderr", role, *addresses, *options])

    def start(self) -> None:
        metadata = self.network.metadata
        at_master = f"-master={metadata.address}:9333"
        options = "-mdir=master -peers=none -telemetry=false -defaultReplication=002 -volumeSizeLimitMB=1024"
        master = self.weed("master", metadata, "master", "-electionTimeout=1s", *options.split())
        for number, host in enumerate(self.network.data):
            name = f"volume-{number}"
            self.weed(name, host, "volume", at_master, f"-dir={name}", f"-port={8080 + number}", "-max=32")
        filer = self.weed("filer", metadata, "filer", at_master, "-defaultStoreDir=filer", "-localSocket=filer.sock")
        master.wait_for_line("added volume server", COPIES)
        filer.wait_for_line("Start Seaweed Filer")


class HadoopService(System):
    """A system whose client is one JVM that runs Workload.java."""

    slow_start = True
    client: Server

    def work(self, *arguments: str | float) -> Sample:
        """Runs an operation of Workload.java. The CPU time is that of the servers."""
        with excluding([self.client.process.pid, os.getsid(0)]):
            return measure(lambda: int(self.client.ask(*arguments)))


class QuarryHdfs(HadoopService, Quarry):
    """One gateway, which maps the client's users to an ordinary user."""

    def __init__(self, hadoop: Path, program: Path, home: Path, network: Network, encrypted: bool = False) -> None:
        super().__init__(program, home, network)
        self.hadoop = hadoop
        self.encrypted = encrypted

    def start(self) -> None:
        super().start()
        self.cli("user", "add", "bench", "--uid", 2000)
        self.cli("chown", "bench", "/")
        host = self.network.metadata
        options = ["--simple", host.address, "--simple-user", "bench"]
        environment = [JVM_OPTIONS]
        address = f"{host.address}:8020"
        settings = []
        if self.encrypted:
            token = self.home / "token"
            self.cli("gateway", "hdfs", "token", "--user", "bench", "--gateway", address, "--out", token)
            options = ["--protection", "privacy"]
            environment.append(f"HADOOP_TOKEN_FILE_LOCATION={token}")
            settings = ["hadoop.rpc.protection=privacy", "dfs.encrypt.data.transfer.cipher.suites=AES/CTR/NoPadding"]
        gateway = self.spawn("gateway", host, [*self.prefix, "gateway", "hdfs", "--listen", address, *options])
        gateway.wait_for_line("ready")
        workload: Command = ["env", *environment, self.hadoop, "run", "Workload", f"hdfs://{address}", *settings]
        self.client = self.spawn("client", self.network.client, workload, pipes=True)


class Hdfs(HadoopService):
    """Syncs on close. Its servers share one JVM, and one warm JVM is the client."""

    def __init__(self, program: Path, home: Path, network: Network, encrypted: bool = False) -> None:
        super().__init__(program, home, network)
        self.settings = ["dfs.datanode.synconclose=true", "dfs.client.use.datanode.hostname=true"]
        if encrypted:
            self.settings += [
                "dfs.block.access.token.enable=true",
                "dfs.encrypt.data.transfer=true",
                "dfs.encrypt.data.transfer.cipher.suites=AES/CTR/NoPadding",
            ]

    def java(self, *arguments: str | Path | int) -> Command:
        return ["env", JVM_OPTIONS, self.program, "run", *arguments, *self.settings]

    def start(self) -> None:
        host = self.network.metadata
        addresses = [
            "dfs.namenode.rpc-bind-host=0.0.0.0",
            f"dfs.datanode.hostname={host.address}",
            "dfs.datanode.address=0.0.0.0:0",
            "dfs.datanode.http.address=127.0.0.1:0",
            "dfs.datanode.ipc.address=127.0.0.1:0",
        ]
        servers = self.spawn("hdfs", host, self.java("RealHdfs", self.home / "data", 8020, COPIES, *addresses))
        servers.wait_for_line("ready at")
        workload = self.java("Workload", f"hdfs://{host.address}:8020")
        self.client = self.spawn("client", self.network.client, workload, pipes=True)
