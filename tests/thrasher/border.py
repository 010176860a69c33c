"""Moves, links, deletes and undeletes across the border of the mirrored directory.

It needs no model, because the mirror's snapshots are compared with their sources.
"""

from pathlib import Path
from random import Random

from script import log, quarry, serve

MOUNT = Path("mount")
INSIDE, OUTSIDE = MOUNT / "tree/border", MOUNT / "outside/border"

# These stay in place, and hold further links to the files of the directories that move.
FIXED = [INSIDE / "fixed", OUTSIDE / "fixed"]
MOVING = 6


def run(words, path):
    quarry("root", f"{words} /{path.relative_to(MOUNT)}")


class Border:
    def __init__(self, seed, shards, _erasure):
        self.random = Random(f"border {seed}")
        for side in (INSIDE, OUTSIDE):
            # Hard links cannot span shards.
            run(f"mkdir --shard {seed % shards}", side)
        for directory in FIXED:
            directory.mkdir()
        # The present path of each moving directory, or the one at which it was deleted.
        self.places = [(INSIDE if number % 3 else OUTSIDE) / f"d{number}" for number in range(MOVING)]
        for place in self.places:
            self.fill(place)
        self.deleted_files = []

    def contents(self):
        return self.random.randbytes(self.random.choice([50, 5_000, 70_000]))

    def fill(self, place):
        (place / "sub").mkdir(parents=True)
        for fixed, name in zip(FIXED, self.random.sample(["a", "sub/a"], 2), strict=True):
            (fixed / place.name).write_bytes(self.contents())
            (place / name).hardlink_to(fixed / place.name)

    @staticmethod
    def undelete(path, target):
        """Returns whether the entry was still there. Full disks purge it early."""
        try:
            run(f"undelete --to /{target.relative_to(MOUNT)}", path)
        except OSError as error:
            if "nothing to restore" not in str(error):
                raise
            return False
        return True

    def move_directory(self, place):
        """Returns its new place."""
        opposite = (OUTSIDE if place.parent == INSIDE else INSIDE) / place.name
        if not place.exists():
            target = self.random.choice([place, place, opposite])
            if not self.undelete(place, target):
                self.fill(target)
            return target
        if self.random.random() < 0.35:
            run("rm -r", place)
            return place
        log(f"move {place} {opposite}")
        return place.rename(opposite)

    def change_a_file(self, files, directories):
        """Keeps the set `files` up to date."""
        name = self.random.choice(directories) / self.random.choice("abc")
        file = self.random.choice(sorted(files) or [name])
        if name in files:
            action = self.random.choice(["append", "chmod", "delete"])
        else:
            action = self.random.choice(["append", "chmod", "link", "link", "move", "create"]) if files else "create"
        log(f"{action} {file} {name}")
        if action == "append":
            with file.open("ab") as opened:
                opened.write(self.contents())
        elif action == "chmod":
            file.chmod(file.stat().st_mode & 0o777 ^ 0o044)
        elif action == "delete":
            # Removing one of several names leaves nothing to undelete.
            if file.stat().st_nlink == 1:
                self.deleted_files.append(file)
            file.unlink()
        elif action == "link":
            name.hardlink_to(file)
        elif action == "move":
            file.rename(name)
        else:
            name.write_bytes(self.contents())
        files -= {file, name}
        files |= {path for path in (file, name) if path.exists()}

    # Requests

    def cross(self):
        while self.deleted_files:
            target = self.random.choice(FIXED) / "undeleted"
            target.unlink(missing_ok=True)
            self.undelete(self.deleted_files.pop(), target)
        self.places = [self.move_directory(place) if self.random.random() < 0.6 else place for place in self.places]
        directories = FIXED + [one for place in self.places if place.exists() for one in (place, place / "sub")]
        files = {path for directory in directories for path in directory.iterdir() if path.name != "sub"}
        # A change of a linked file can make the mirror look at more than a move alone does.
        for _ in range(self.random.choice([0, 4, 12])):
            self.change_a_file(files, directories)


if __name__ == "__main__":
    serve(Border)
