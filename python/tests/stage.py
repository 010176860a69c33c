"""Lays out the package as pip installs it, with a native module that Cargo has built: stage.py LIBRARY DIRECTORY

With DIRECTORY in PYTHONPATH, the tests use the workspace's build and compile nothing again.
"""

import pathlib
import shutil
import sys
import tomllib


def stage(library: pathlib.Path, directory: pathlib.Path) -> None:
    source = pathlib.Path(__file__).parents[1]
    shutil.copytree(source / "quarry", directory / "quarry", ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    (directory / "quarry/_native.abi3.so").symlink_to(library.resolve(strict=True))
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    metadata = directory / f"{project['name'].replace('-', '_')}-0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: 0\n")
    with open(metadata / "entry_points.txt", "w") as file:
        for group, entries in project["entry-points"].items():
            print(f"[{group}]", *(f"{name} = {value}" for name, value in entries.items()), sep="\n", file=file)


if __name__ == "__main__":
    stage(*map(pathlib.Path, sys.argv[1:]))
