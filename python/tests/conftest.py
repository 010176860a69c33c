"""The tests run against the cluster that QUARRY_CLUSTER names, each in a directory of its own."""

import os
import uuid

import fsspec
import pytest


def pytest_configure() -> None:
    if not os.environ.get("QUARRY_CLUSTER"):
        raise pytest.UsageError("set QUARRY_CLUSTER to the client file of a cluster that may be written to")


@pytest.fixture
def fs() -> fsspec.AbstractFileSystem:
    # By its protocol, which needs the package's entry point.
    return fsspec.filesystem("quarry")


@pytest.fixture
def root(fs: fsspec.AbstractFileSystem) -> str:
    path = f"/python-tests/{uuid.uuid4().hex}"
    fs.makedirs(path)
    return path
