"""Compares two directories of rustdoc JSON with cargo-semver-checks: compare_api.py VERSION RELEASED CURRENT.

Prints each incompatibility that tests/api/exceptions.txt does not permit, and fails if there is one.
"""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

EXCEPTIONS = Path(__file__).resolve().parents[2] / "tests/api/exceptions.txt"
# The keys under which rustdoc stores an item's id, or a list of ids.
ID_KEYS = {"id", "items", "impls", "implementations", "fields", "variants", "tuple", "parent"}


def renumber(value: Any, ids: dict[int, int], offset: int, is_id: bool = False) -> Any:
    """Replaces the item ids that are in `ids`, and adds `offset` to the others."""
    if isinstance(value, dict):
        return {key: renumber(inner, ids, offset, key in ID_KEYS) for key, inner in value.items()}
    if isinstance(value, list):
        return [renumber(inner, ids, offset, is_id) for inner in value]
    return ids.get(value, value + offset) if is_id and isinstance(value, int) else value


def load(file: Path) -> bytes:
    """Reads a crate together with its parts, the crates whose names extend its own.

    The tool does not follow re-exports into other crates, and would report their items as removed.
    """
    parts = sorted(file.parent.glob(f"{file.stem}_*.json"))
    if not parts:
        return file.read_bytes()
    crates = [json.loads(path.read_bytes()) for path in [file, *parts]]
    offsets = [number * 10**7 for number in range(len(crates))]
    defined = {
        (summary["kind"], *summary["path"]): int(key) + offset
        for crate, offset in zip(crates, offsets)
        for key, summary in crate["paths"].items()
        if summary["crate_id"] == 0
    }
    index, paths = {}, {}
    for crate, offset in zip(crates, offsets):
        ids = {}
        for key, summary in crate["paths"].items():
            name = (summary["kind"], *summary["path"])
            if summary["crate_id"] != 0 and name in defined:
                ids[int(key)] = defined[name]
            else:
                defined.setdefault(name, int(key) + offset)
                paths[int(key) + offset] = summary
        for key, item in crate["index"].items():
            if int(key) not in ids:
                index[int(key) + offset] = renumber(item, ids, offset)
    return json.dumps({**crates[0], "index": index, "paths": paths}).encode()


def incompatibilities(released: Path, current: Path) -> list[str]:
    """The findings for one crate, each as the lint's name and its message."""
    with tempfile.TemporaryDirectory() as scratch:
        command = ["cargo-semver-checks", "semver-checks", "--release-type", "minor", "--color", "never"]
        for side, file in [("baseline", released), ("current", current)]:
            Path(scratch, side).write_bytes(load(file))
            command += [f"--{side}-rustdoc", f"{scratch}/{side}"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    failures = re.findall(r"(?ms)^--- failure (\w+):.*?^Failed in:\n((?:  [^\n]*\n)+)", done.stdout)
    if done.returncode != 0 and not (failures and "Summary" in done.stderr):
        sys.exit(f"cargo-semver-checks failed on {current.stem}:\n{done.stdout}{done.stderr}")
    return sorted({f"{lint}: {line.strip()}" for lint, lines in failures for line in lines.splitlines()})


def main() -> int:
    """Checks every crate of the release."""
    version, released, current = sys.argv[1:]
    exceptions = [line for line in EXCEPTIONS.read_text().splitlines() if line and not line.startswith("#")]
    crates = sorted(Path(released).glob("*.json"))
    breaks = 0
    for file in crates:
        for finding in incompatibilities(file, Path(current, file.name)):
            line = f"{version} {file.stem} {finding}"
            if not any(re.match(exception, line) for exception in exceptions):
                print(line, flush=True)
                breaks += 1
    print(f"release {version}: {len(crates)} crates, {breaks} incompatible changes")
    return int(breaks > 0 or not crates)


if __name__ == "__main__":
    sys.exit(main())
