import os
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from harness import HERE, run


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A cluster with three shards, used by its admin."""
    folder = tmp_path_factory.mktemp("dev")
    run("quarry", "dev", "--detach", "--dir", folder, "--dataservers", 1, "--shards", 3, "--no-dashboard")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("QUARRY_CLUSTER", str(folder / "client.toml"))
        yield
    run("quarry", "dev", "stop", "--dir", folder)


@pytest.fixture
def mount(cluster, tmp_path):
    @contextmanager
    def mounted(options):
        place = tmp_path / "mount"
        place.mkdir(exist_ok=True)
        with subprocess.Popen(["quarry", "mount", "-f", "-o", options, place], stdout=subprocess.PIPE) as process:
            assert process.stdout.readline()
            try:
                yield place
            finally:
                run("quarry", "umount", "--force", place)

    return mounted


@pytest.fixture(scope="module")
def node():
    """Starts Kubernetes, and returns its directory."""
    folder = Path(os.environ["ENCLOSED"])
    os.environ["KUBECONFIG"] = str(folder / "config")
    run(HERE / "node.sh", cwd=folder)
    yield folder
    subprocess.run("kubectl get pods -o wide; kubectl events --types Warning | tail -n 20", shell=True, check=False)
    subprocess.run("tail -n 8 /var/log/pods/*/*/*.log", shell=True, check=False)
