"""The amount of work in bench/peers.sh, and its local input files."""

import random
from dataclasses import dataclass, replace
from pathlib import Path

from .meter import MIB
from .sandbox import run


@dataclass(frozen=True)
class Size:
    """How much work each measurement does."""

    # The duration of a workload that is bounded by time.
    seconds: float
    tree_files: int
    archive_files: int
    delayed_files: int
    objects: int
    stream_mib: int
    # How often a client without a cache reads a stream.
    passes: int
    osd_mib: int
    # The file that crosses the narrow links of the section `scale-out`.
    narrow_mib: int
    # Whether the steps' warm-up runs take place.
    warms_up: bool = True


SIZES = {
    "smoke": Size(0.1, 128, 20, 3, 32, 8, 1, 1024, 16, warms_up=False),
    "default": Size(3, 5_000, 250, 30, 3_000, 384, 8, 3072, 256),
    "large": Size(10, 100_000, 5_000, 200, 20_000, 2048, 4, 16384, 4096),
}

# A JVM compiles its hot paths after a number of calls, so longer measurements need no longer warm-up.
WARM_UP = replace(SIZES["default"], seconds=1, objects=1_000, stream_mib=128)


@dataclass(frozen=True)
class Inputs:
    """The inputs of one run of a step. `name` is a file name that no other run uses."""

    name: str
    size: Size
    scratch: Path

    def stream(self, mib: int | None = None) -> Path:
        """A file of random bytes."""
        mib = mib or self.size.stream_mib
        path = self.scratch / f"stream-{mib}"
        if not path.exists():
            generator = random.Random(0)
            with path.open("wb") as file:
                file.writelines(generator.randbytes(MIB) for _ in range(mib))
            run(["sync", path])
        return path

    def tree(self, files: int, per_directory: int = 50) -> Path:
        """A tree of files of 128 bytes to 16 KiB, like source code. Its archive has the suffix .tar."""
        root = self.scratch / f"tree-{files}-{per_directory}"
        if not root.exists():
            generator = random.Random(files)
            for number in range(files):
                directory = root / f"d{number // per_directory}"
                directory.mkdir(parents=True, exist_ok=True)
                (directory / f"f{number}").write_bytes(generator.randbytes(int(2 ** generator.uniform(7, 14))))
            run(["tar", "-C", root.parent, "--sort=name", "-cf", root.with_suffix(".tar"), root.name])
            run(["sync", "--file-system", root])
        return root
