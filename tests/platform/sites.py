"""Runs clusters side by side, and compares their trees."""

import json
import subprocess
from contextlib import contextmanager

from harness import eventually, run


class Site:
    """Runs commands as the admin of the cluster in a folder."""

    def __init__(self, folder):
        self.folder, self.file = folder, folder / "client.toml"

    def command(self, *words):
        return [str(word) for word in ("quarry", "--cluster", self.file, *words)]

    def __call__(self, *words, **options):
        return run(*self.command(*words), **options)

    def json(self, *words):
        done = subprocess.run(self.command(*words, "--json"), capture_output=True, text=True, check=False)
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    def mirror(self, source, path, *flags):
        return json.loads(self("mirror", "run", path, path, "--from", source.file, "--json", *flags))

    def snapshots(self, path, prefix="mirror-"):
        return [word for word in self("snapshot", "list", path).split() if word.startswith(prefix)]

    @contextmanager
    def running(self, *words):
        with subprocess.Popen(self.command(*words), stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                process.kill()


class Dev(Site):
    """A development cluster that is mounted at `root`."""

    def __init__(self, folder, *flags):
        super().__init__(folder / "cluster")
        self.root, self.flags = folder / "mount", flags

    def __enter__(self):
        run("quarry", "dev", "--detach", "--dir", self.folder, "--dataservers", 1, "--no-dashboard", *self.flags)
        self.root.mkdir(exist_ok=True)
        self.mount = subprocess.Popen(self.command("mount", "-f", self.root), stdout=subprocess.PIPE)
        assert self.mount.stdout.readline()
        return self

    def __exit__(self, *_):
        run("quarry", "umount", "--force", self.root)
        self.mount.wait()
        run("quarry", "dev", "stop", "--dir", self.folder)


class Servers(Site):
    """A cluster with one dataserver, whose processes are started one by one."""

    def __init__(self, folder, *flags, host="127.0.0.1", metaservers=1, prefix=()):
        super().__init__(folder)
        addresses = [f"--metaserver={host}:{7411 + index}" for index in range(metaservers)]
        run("quarry", "cluster", "init", folder, *addresses, f"--dataserver={host}:7420", *flags)
        self.processes, self.prefix = {}, prefix

    def server(self, name):
        role = name.split("-")[0]
        return [*self.prefix, "quarry", role, "run", "--config", self.folder / name / f"{role}.toml"]

    def start(self, *names):
        self.processes.update({name: subprocess.Popen(self.server(name), stdout=subprocess.PIPE) for name in names})
        for name in names:
            assert self.processes[name].stdout.readline(), name

    def stop(self, *names):
        for name in names or sorted(self.processes):
            self.processes[name].terminate()
            self.processes.pop(name).wait()

    def __enter__(self):
        self.start(*(folder.name for folder in self.folder.glob("*server-*")))
        eventually(lambda: self.json("status")["healthy"], 60)
        return self

    def __exit__(self, *_):
        self.stop()


def assert_equal(one, other, links="H"):
    """Compares in both directions, because rsync does not report a surplus hard link."""
    for source, target in (one, other), (other, one):
        assert run("rsync", f"-nia{links}AXc", "--delete", "--modify-window=-1", f"{source}/", f"{target}/") == ""
