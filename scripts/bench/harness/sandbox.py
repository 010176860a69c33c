"""Runs a benchmark in process, mount and network namespaces of its own.

Nothing in them can reach another machine, all of it ends with the benchmark, and /proc lists only what is measured.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

Command = Sequence[str | Path | int]

SCRATCH_VARIABLE = "QUARRY_BENCH_SCRATCH"

# A command that takes longer is taken to hang, in seconds.
COMMAND_TIMEOUT = 120

STARTED = time.monotonic()

# The switch, the client, a metadata server and three data servers.
LINK_HOSTS = 6


class Failed(Exception):
    """A measurement has no result."""


def log(text: str) -> None:
    print(f"[{time.monotonic() - STARTED:6.1f} s] {text}", file=sys.stderr, flush=True)


def attempt(what: str, action: Callable[[], object]) -> bool:
    """Logs a failure instead of raising it, and returns whether the action succeeded."""
    try:
        action()
    except (Failed, OSError, ValueError, LookupError) as error:
        log(f"{what}: FAILED: {error if isinstance(error, Failed) else repr(error)}")
        return False
    return True


@dataclass(frozen=True)
class Host:
    """An address, and the network namespace that has it."""

    address: str
    namespace: str | None = None

    def command(self, command: Command) -> list[str]:
        enter = ["nsenter", f"--net=/run/netns/{self.namespace}"] if self.namespace else []
        return enter + [str(word) for word in command]


# The addresses are from the range reserved for benchmarks. MooseFS refuses 127.0.0.0/8 between its servers.
LOOPBACK = Host("198.18.0.1")


@dataclass(frozen=True)
class Network:
    """Where the client and the servers run."""

    client: Host = LOOPBACK
    metadata: Host = LOOPBACK
    data: Sequence[Host] = (LOOPBACK,) * 3


def link_address(number: int) -> str:
    return f"198.18.1.{number + 1}"


@contextmanager
def namespace(name: str, address: str) -> Iterator[Host]:
    """A new network namespace. The caller assigns the address to a device."""
    host = Host(address, name)
    run(["ip", "netns", "add", name])
    try:
        run(["ip", "link", "set", "lo", "up"], host)
        yield host
    finally:
        run(["ip", "netns", "delete", name])


@contextmanager
def loopback(name: str) -> Iterator[Network]:
    """Puts the servers and the client into one namespace."""
    with namespace(name, LOOPBACK.address) as host:
        run(f"ip address add {host.address}/32 dev lo".split(), host)
        yield Network(host, host, (host,) * 3)


@contextmanager
def ethernet(name: str, count: int = LINK_HOSTS) -> Iterator[Network]:
    """Gives every server and the client a namespace on one bridge, with MTU 1500."""
    with ExitStack() as stack:
        switch, *hosts = [stack.enter_context(namespace(f"{name}-{n}", link_address(n))) for n in range(count)]
        run(["ip", "link", "add", "switch", "up", "type", "bridge"], switch)
        for host in hosts:
            port = host.namespace
            run(f"ip link add {port} master switch up type veth peer eth0 netns {port}".split(), switch)
            run(f"ip address add {host.address}/24 dev eth0".split(), host)
            run(["ip", "link", "set", "eth0", "up"], host)
        yield Network(hosts[0], hosts[1], hosts[2:])


def run(
    command: Command,
    host: Host = LOOPBACK,
    env: Mapping[str, str] | None = None,
    timeout: float | None = COMMAND_TIMEOUT,
    discard: bool = False,
) -> str:
    """Runs a command that must succeed, and returns its output unless that is discarded."""
    process = subprocess.Popen(
        host.command(command),
        env={**os.environ, **(env or {})},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL if discard else subprocess.PIPE,
        stderr=subprocess.PIPE,
        errors="replace",
        start_new_session=True,
    )
    shown = " ".join(str(word) for word in command)
    try:
        output, errors = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        # No wait: a process that is blocked on a mount only ends with that mount.
        os.killpg(process.pid, signal.SIGKILL)
        raise Failed(f"'{shown}' did not finish in {timeout} s") from None
    if process.returncode != 0:
        raise Failed(f"'{shown}' exited with {process.returncode}:\n{tail(errors or output or '')}")
    return output or ""


def tail(text: str) -> str:
    return "\n".join(text.splitlines()[-12:])


def wait_until(what: str, condition: Callable[[], bool], seconds: float = 90, pause: float = 0.05) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise Failed(f"waited {seconds} s for {what}")
        time.sleep(pause)


def executable(text: str) -> Path:
    """Parses the path of a program."""
    path = Path(shutil.which(text) or text).resolve()
    if not (path.is_file() and os.access(path, os.X_OK)):
        raise argparse.ArgumentTypeError(f"'{text}' is not an executable file")
    return path


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("quarry", metavar="QUARRY", type=executable, help="an optimized quarry binary")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="where the data goes (default: /var/tmp)")


def check(parser: argparse.ArgumentParser, directory: Path) -> None:
    """Exits with a usage error if the sandbox cannot be set up."""
    if os.geteuid() != 0:
        parser.error("namespaces and mounts need root")
    if not directory.is_dir():
        parser.error(f"--dir: '{directory}' is not a directory")


def is_inside() -> bool:
    return SCRATCH_VARIABLE in os.environ and os.getpid() == 1


def rerun_inside(module: str, directory: Path, env: Mapping[str, str]) -> int:
    """Runs this program again in new namespaces, removes its data afterwards, and returns its exit code."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    scratch = tempfile.mkdtemp(prefix="quarry-bench.", dir=directory.resolve())
    unshare = ["setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--net", "--uts", "--pid", "--fork", "--mount-proc", "--kill-child"]
    # Settings of the user's own cluster must not reach these.
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("QUARRY_", "HADOOP_"))}
    process = subprocess.Popen(
        [*unshare, sys.executable, "-m", module, *sys.argv[1:]],
        env={**inherited, **env, SCRATCH_VARIABLE: scratch},
        start_new_session=True,
    )
    try:
        return process.wait()
    finally:
        process.kill()
        process.wait()

        # Servers that are being killed may still create a file.
        def removed() -> bool:
            shutil.rmtree(scratch, ignore_errors=True)
            return not os.path.exists(scratch)

        wait_until(f"the removal of {scratch}", removed)


def prepare() -> Path:
    """Sets up the namespaces from inside, and returns the scratch directory."""
    scratch = Path(os.environ[SCRATCH_VARIABLE])
    os.environ.update({f"XDG_{kind}_HOME": str(scratch / "xdg") for kind in ("CONFIG", "DATA", "STATE")}, LC_ALL="C")
    run(["ip", "link", "set", "lo", "up"])
    run(f"ip address add {LOOPBACK.address}/32 dev lo".split())
    Path("/run/netns").mkdir(exist_ok=True)
    run(["mount", "-t", "tmpfs", "tmpfs", "/run/netns"])
    # Java looks up the name of every address that it meets.
    names = ["127.0.0.1 localhost", f"{LOOPBACK.address} bench"]
    names += [f"{link_address(number)} host{number}" for number in range(LINK_HOSTS)]
    (scratch / "hosts").write_text("\n".join(names) + "\n")
    run(["mount", "--bind", scratch / "hosts", "/etc/hosts"])
    run(["hostname", "localhost"])
    return scratch


def describe_machine() -> str:
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next((line.split(":")[1].strip() for line in lines if line.startswith("model name")), os.uname().machine)
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return f"{len(os.sched_getaffinity(0))} cores of {model}, {memory / 2**30:.0f} GiB, Linux {os.uname().release}"
