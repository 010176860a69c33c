"""The jobs by which people judge a mount: unpacking, cloning, copying, searching and removing a source tree."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from .inputs import Inputs
from .meter import Sample, measure
from .sandbox import run
from .systems import Quarry, System

# The key, the label and the shell command of each job, in their order. $here and $there are one directory on two mounts.
JOBS = [
    ("tar", "`tar x`", 'tar -xf "$source.tar" -C "$here"'),
    ("clone", "`git clone`", 'git clone -q "file://$source.git" "$here/clone"'),
    ("venv", "`python -m venv`", '/usr/bin/python3 -m venv "$here/venv"'),
    ("rsync", "`rsync` into existing directories", 'rsync -a "$source/" "$here/copy/"'),
    ("import", "First import, elsewhere", '"$there/venv/bin/python" -B -c "import pip._internal.commands.install"'),
    ("grep", "`grep -r`, elsewhere", '! grep -r "no such text" "$there/$tree"'),
    ("grep-again", "`grep -r` again", '! grep -r "no such text" "$there/$tree"'),
    ("status", "`git status`, elsewhere", 'test -z "$(git --no-optional-locks -C "$there/clone" status -s)"'),
    ("chmod", "`chmod -R`", 'chmod -R go-r "$here/$tree"'),
    ("rm", "`rm -rf`", 'rm -rf "$here/$tree" "$here/clone"'),
]

# Commands that must succeed after a job, once the second mount's cache has expired.
CHECKS = {
    "grep": 'diff -r "$source" "$there/$tree" && diff -r "$source" "$there/copy"',
    "chmod": 'test -z "$(find "$there/$tree" -perm /044)"',
    "rm": 'test ! -e "$there/$tree" -a ! -e "$there/clone"',
}

# MooseFS caches names and attributes for a second.
CACHE_SECONDS = 2

PREPARE = """
[ -d "$source.git" ] || (
  export GIT_DIR=$source.git GIT_WORK_TREE=$source
  git init -q && git add --all && git -c user.name=bench -c user.email=bench@example.org commit -qm tree && git gc -q
)
rsync -a --include='*/' --exclude='*' "$source/" "$there/copy/"
"""


class WriteBack(Quarry):
    """The first mount has `-o writeback`, and all work is below a quota."""

    def start(self) -> None:
        super().start()
        self.cli("quota", "set", "/", "--bytes", "10G", "--files", "1M")

    def mount(self, number: int, *options: str) -> Path:
        return super().mount(number, *options, *(["-o", "writeback"] if number == 0 else []))


def jobs(system: System, inputs: Inputs) -> Iterator[Sample]:
    """Each job ends with a sync, which is timed."""
    source = inputs.tree(6 * inputs.size.archive_files, per_directory=10)
    here, there = (system.mount(number) / inputs.name for number in range(2))
    variables = {"source": str(source), "tree": source.name, "here": str(here), "there": str(there)}

    def shell(script: str) -> int:
        run(["bash", "-euc", script], env=variables)
        return 1

    there.mkdir()
    shell(PREPARE)
    for key, _, command in JOBS:
        yield measure(partial(shell, f'{command} || exit; sync "$here"'))
        if check := CHECKS.get(key):
            shell(f"{check} || {{ sleep {CACHE_SECONDS}; {check}; }}")
