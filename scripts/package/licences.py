"""Prints the licences of the third-party code in the quarry binary, given `cargo metadata` on standard input."""

import json
import re
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
LICENCE_FILE = re.compile(r"licen[sc]e|^copying|^copyright|^notice", re.IGNORECASE)
SOURCE_SUFFIXES = {".rs", ".py", ".sh", ".c", ".h", ".js"}


def linked_packages(metadata: dict[str, Any]) -> list[dict[str, Any]]:
    """The third-party crates that the command depends on, without build and test dependencies."""
    packages = {package["id"]: package for package in metadata["packages"]}
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    pending = [key for key, package in packages.items() if package["name"] == "quarry-cli"]
    found = set()
    while pending:
        key = pending.pop()
        if key not in found:
            found.add(key)
            for dependency in nodes[key]["deps"]:
                if any(kind["kind"] is None for kind in dependency["dep_kinds"]):
                    pending.append(dependency["pkg"])
    third_party = [packages[key] for key in found - set(metadata["workspace_members"])]
    return sorted(third_party, key=lambda package: (package["name"], package["version"]))


def licence_files(directory: Path) -> list[Path]:
    """The licence files at any depth, since some crates contain a C library."""
    paths = (path for path in directory.rglob("*") if LICENCE_FILE.search(path.name))
    return sorted(path for path in paths if path.is_file() and path.suffix not in SOURCE_SUFFIXES)


def main() -> None:
    """Lists the components, and then prints each distinct text once."""
    components = {"web dashboard": REPOSITORY / "dashboard/assets"}
    print("The quarry binary contains the web dashboard's chart library and the crates below.")
    print("All licence files of their sources follow, also alternatives and those of unused parts.\n")
    for package in linked_packages(json.load(sys.stdin)):
        title = f"{package['name']} {package['version']}"
        components[title] = Path(package["manifest_path"]).parent
        print(f"{title}: {package['license']}")
    users = defaultdict(list)
    for title, directory in components.items():
        for path in licence_files(directory):
            text = path.read_text(encoding="utf-8", errors="replace").strip()
            users[text].append(f"{title}, {path.relative_to(directory)}")
    for text, files in users.items():
        print("", "=" * 79, *files, "=" * 79, text, sep="\n")


if __name__ == "__main__":
    main()
