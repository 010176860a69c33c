"""A link with a delay, for kernels without netem: python3 -m harness.delay

The program passes packets between the TUN devices 'client' and 'servers'. Each line of its input sets the round-trip
time in seconds, and is echoed.
"""

import fcntl
import os
import select
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from .sandbox import Host, namespace, run
from .systems import System

TUNSETIFF = 0x400454CA
IFF_TUN = 1
IFNAMSIZ = 16
IFREQ_SIZE = 40


@contextmanager
def distant_client(system: System) -> Iterator[tuple[Host, Callable[[float], str]]]:
    """Connects another host to a running system. Yields the host, and a function that sets its round-trip time."""
    servers = system.network.metadata
    with namespace("distant", "198.18.2.1") as client:
        relay = system.spawn("delay", servers, [sys.executable, "-m", "harness.delay"], pipes=True)
        try:
            relay.ask(0)
            run(f"ip link set client netns {client.namespace}".split(), servers)
            for device, host, other in (("client", client, servers), ("servers", servers, client)):
                run(f"ip link set {device} mtu 9000 up".split(), host)
                run(f"ip address add {host.address} peer {other.address} dev {device}".split(), host)
            yield client, relay.ask
        finally:
            relay.stop(0)


def create_device(name: bytes) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    request = name.ljust(IFNAMSIZ, b"\0") + IFF_TUN.to_bytes(2, sys.byteorder)
    fcntl.ioctl(device, TUNSETIFF, request.ljust(IFREQ_SIZE, b"\0"))
    return device


def deliver(device: int, packet: bytes) -> None:
    # A device that is not up yet refuses packets.
    with suppress(OSError):
        os.write(device, packet)


def main() -> None:
    """Delays only the client's packets, by the whole round-trip time."""
    client, servers = create_device(b"client"), create_device(b"servers")
    held: deque[tuple[float, bytes]] = deque()
    delay = 0.0
    while True:
        timeout = held[0][0] - time.monotonic() if held else None
        if timeout is not None and timeout <= 0:
            deliver(servers, held.popleft()[1])
            continue
        readable, _, _ = select.select([sys.stdin.fileno(), client, servers], [], [], timeout)
        if sys.stdin.fileno() in readable:
            delay = float(input())
            print(delay, flush=True)
        if client in readable:
            held.append((time.monotonic() + delay, os.read(client, 1 << 16)))
        if servers in readable:
            deliver(client, os.read(servers, 1 << 16))


if __name__ == "__main__":
    main()
