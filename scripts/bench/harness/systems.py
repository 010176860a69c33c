"""Starts and stops each file system, with one metadata server and three copies on three data servers."""

import json
import os
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .meter import Sample, measure
from .sandbox import COMMAND_TIMEOUT, Command, Failed, Host, Network, run, tail, wait_until

COPIES = 3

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

    # Seconds that a server has to exit by itself. Its data is deleted anyway.
    grace: float = 0

    def __init__(self, program: Path, home: Path, network: Network) -> None:
        self.program = program
        self.home = home
        self.network = network
        self.servers: list[Server] = []

    def start(self) -> None:
        """Returns when the system stores three copies."""
        raise NotImplementedError

    def mount_command(self, mountpoint: Path) -> Command:
        """The command that mounts the system and stays in the foreground."""
        raise NotImplementedError

    def stop(self) -> None:
        for server in reversed(self.servers):
            server.stop(self.grace)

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
    def mounted(self, *options: str) -> Iterator[Path]:
        """A new mount, so nothing is cached on the client."""
        mountpoint = self.home / f"mount-{len(self.servers)}"
        mountpoint.mkdir()
        daemon = self.spawn(mountpoint.name, self.network.client, [*self.mount_command(mountpoint), *options])
        daemon.wait_until("the mount", lambda: f"/{mountpoint.name} " in Path("/proc/self/mounts").read_text())
        try:
            yield mountpoint
        finally:
            with suppress(Failed):
                run(["umount", "--lazy", "--no-canonicalize", mountpoint])
            daemon.stop(self.grace)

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
    """Uses only commands that the first release has too."""

    # A build that records a profile writes it when it exits.
    grace = 20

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
        wait_until("a healthy cluster", lambda: bool(self.json("status")["healthy"]), pause=0.2)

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
    """Syncs its change log, and every chunk before it is closed. By default it syncs neither."""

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
        with self.mounted() as mountpoint:
            run([self.program / "usr/bin/mfssetgoal", COPIES, mountpoint])

            def stores_all_copies() -> bool:
                probe = mountpoint / "probe"
                run(["rm", "-f", probe])
                run(["cp", config, probe])
                return run([self.program / "usr/bin/mfsfileinfo", probe]).count("status:VALID") == COPIES

            master.wait_until("three chunkservers", stores_all_copies, pause=0.5)

    def mount_command(self, mountpoint: Path) -> Command:
        address = self.network.metadata.address
        return [self.program / "usr/bin/mfsmount", mountpoint, "-f", "-H", address, "-o", "mfsnice=0"]


class SeaweedFs(System):
    """Has no setting that syncs its metadata, so it runs as it comes."""

    def weed(self, name: str, host: Host, role: str, *options: str) -> Server:
        (self.home / name).mkdir()
        return self.spawn(name, host, [self.program, role, f"-ip={host.address}", f"-ip.bind={host.address}", *options])

    def start(self) -> None:
        metadata = self.network.metadata
        at_master = f"-master={metadata.address}:9333"
        options = "-mdir=master -peers=none -telemetry=false -defaultReplication=002 -volumeSizeLimitMB=1024"
        master = self.weed("master", metadata, "master", *options.split())
        for number, host in enumerate(self.network.data):
            name = f"volume-{number}"
            self.weed(name, host, "volume", at_master, f"-dir={name}", f"-port={8080 + number}", "-max=32")
        filer = self.weed("filer", metadata, "filer", at_master, "-defaultStoreDir=filer", "-localSocket=filer.sock")
        master.wait_for_line("added volume server", COPIES)
        filer.wait_for_line("Start Seaweed Filer")
        # The master creates three volumes on demand, which can take 15 s after its start. Until then, writes may fail.
        with self.mounted() as mountpoint:

            def stores_data() -> bool:
                with suppress(Failed):
                    run(["dd", "if=/dev/urandom", f"of={mountpoint}/probe", "bs=1M", "count=4", "conv=fsync"])
                    return "Registered Volume 3 " in master.logged()
                return False

            master.wait_until("writable volumes", stores_data, pause=0.5)

    def mount_command(self, mountpoint: Path) -> Command:
        cache = self.home / f"{mountpoint.name}-cache"
        cache.mkdir()
        places = [f"-dir={mountpoint}", f"-cacheDir={cache}", f"-localSocket={mountpoint.name}.sock"]
        return [self.program, "mount", f"-filer={self.network.metadata.address}:8888", *places]


class HadoopService(System):
    """A system whose client is one JVM that runs Workload.java."""

    client: Server

    def work(self, *arguments: str | int | float) -> Sample:
        """Runs an operation of Workload.java."""
        requests, replies = self.client.process.stdin, self.client.process.stdout
        assert requests and replies

        def work() -> int:
            requests.write(" ".join(map(str, arguments)).encode() + b"\n")
            requests.flush()
            if not select.select([replies], [], [], COMMAND_TIMEOUT)[0]:
                self.client.stop(0)
            if not (reply := replies.readline()):
                raise Failed(f"the HDFS client failed or hung:\n{tail(self.client.logged())}")
            return int(reply)

        return measure(work)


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
