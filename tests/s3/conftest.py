"""Fixtures: one gateway and one ordinary user for the whole run, and a new bucket for each test."""

import itertools
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

pytest.register_assert_rewrite("harness")

from harness import MIB, ROOT, Bucket, Client, Gateway, Key, contents, quarry

# No client may look for credentials on the network.
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

BUCKET_NUMBERS = itertools.count()


@pytest.fixture(scope="session")
def gateway_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The client file of a gateway user."""
    path = tmp_path_factory.mktemp("gateway") / "client.toml"
    quarry("user", "add", "s3-gateway", "--gateway", "--out", path)
    quarry("mkdir", "-m", "1777", ROOT)
    return path


@pytest.fixture(scope="session")
def key() -> Key:
    return Key.of_new_user("anna")


@pytest.fixture(scope="session")
def gateway(gateway_file: Path) -> Iterator[Gateway]:
    started = Gateway(gateway_file)
    yield started
    started.kill()


@pytest.fixture
def start_gateway(gateway_file: Path) -> Iterator[Callable[..., Gateway]]:
    """Starts further gateways, with the given flags."""
    started: list[Gateway] = []

    def start(*flags: str | Path) -> Gateway:
        started.append(Gateway(gateway_file, *flags))
        return started[-1]

    yield start
    for each in started:
        each.kill()


@pytest.fixture(scope="session")
def s3(gateway: Gateway, key: Key) -> Client:
    return gateway.client(key)


@pytest.fixture
def bucket(s3: Client) -> Bucket:
    created = Bucket(s3, f"bucket-{next(BUCKET_NUMBERS)}")
    created.create_bucket()
    return created


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A local tree with unusual names, an empty file, and a file that tools upload in parts."""
    sizes = {
        "empty": 0,
        "a+b": 1,
        "a.b/c": 4096,
        "a/with space & = ? #.txt": 70_000,
        "a/100%/größe 🙂": 300,
        "a/deep/er/large": 17 * MIB + 1,
        **{f"many/{number}": number for number in range(20)},
    }
    for name, size in sizes.items():
        path = tmp_path / "tree" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(contents(size))
        # An object's time is in whole seconds, so a file of the same second would look newer than its upload.
        os.utime(path, ns=(0, 1_700_000_000_123_456_789))
    return tmp_path / "tree"
