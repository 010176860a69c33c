"""Makes calls through random interfaces, and keeps the model in step with their outcomes."""

import collections
import re
import time
from pathlib import Path
from posixpath import basename

import interfaces
from model import ADMIN, UIDS, Change, Contents, Tree
from observe import observe
from race.restores import ARCHIVE_LAG, Restored, last_loss
from script import log
from spanning import SpanningCall

DENIED = "may not|only the owner|permission denied|not permitted|AccessDenied|AccessControlException|server policy prevents"
OVER_QUOTA = "quota"


class CallFailed(Exception):
    """An interface has returned an error. Wrong results raise AssertionError instead."""


class NotApplicable(Exception):
    """The tree has nothing for the operation to act on."""


def require(condition):
    if not condition:
        raise NotApplicable


def operation(weight):
    """Marks a method for `Driver.run_one`."""

    def mark(method):
        method.weight = weight
        return method

    return mark


class Driver:
    def __init__(self, owner, root, random):
        self.owner = owner
        self.random = random
        self.root = root
        self.interfaces = {user: interfaces.of_user(user) for user in UIDS}
        self.tree = Tree()
        # The latest changes, to which a restore may go back.
        self.history = collections.deque()
        # A change whose outcome is unknown.
        self.pending = None
        # The arguments of the latest call that changes the tree.
        self.arguments = ()
        self.lost_at = None
        self.expects_restore = False
        # A pattern for the errors that the current fault may cause.
        self.tolerated = None
        self.open_files = collections.deque(maxlen=3)
        self.calls = collections.Counter()

    def run_one(self):
        weights = {method: method.weight for method in vars(type(self)).values() if hasattr(method, "weight")}
        while True:
            try:
                return self.weighted(weights)(self)
            except NotApplicable:
                pass

    def weighted(self, weights):
        return self.random.choices(list(weights), list(weights.values()))[0]

    def one_of(self, choices):
        choices = sorted(choices)
        require(choices)
        return self.random.choice(choices)

    def offering(self, user, call, path=""):
        """The user's interfaces that have this call, for this path."""
        usable = (one for one in self.interfaces[user].values() if one.shows_snapshots or "/.snapshot" not in path)
        return [one for one in usable if hasattr(one, call)]

    def pick(self, user, call, path=""):
        offering = self.offering(user, call, path)
        return self.random.choices(offering, [interface.weight for interface in offering])[0]

    def call(self, interface, call, *arguments):
        log(f"{interface} {call} {' '.join(map(repr, arguments))}")
        self.calls[type(interface).__name__] += 1
        try:
            return interface.call(call, *arguments)
        except (AssertionError, AttributeError, KeyError, TypeError):
            raise
        except Exception as error:  # noqa: BLE001
            raise CallFailed(f"{type(error).__name__}: {error}") from None
        finally:
            self.notice_restore()

    def notice_restore(self):
        if self.expects_restore and last_loss() != self.lost_at:
            self.lost_at, self.expects_restore = last_loss(), False
            raise Restored

    def change(self, after, interface, call, *arguments, atomic=True):
        """Makes a call that turns the tree into `after`."""
        self.pending = Change(self.tree, after, atomic and call not in interface.partial)
        self.pending.is_staged = arguments[:2] == ("snapshot", "restore")
        self.arguments = arguments
        self.call(interface, call, *arguments)
        self.settle(after)

    def command(self, after, user, *words):
        self.change(after, self.interfaces[user][interfaces.CommandLine], "run", *words)

    def run(self, user, *words):
        """Runs a command that does not change the tree."""
        self.call(self.interfaces[user][interfaces.CommandLine], "run", *words)

    def settle(self, tree):
        if self.pending:
            self.pending.ended = time.time()
            self.history.append(self.pending)
            while not self.expects_restore and self.history[0].ended < self.pending.ended - ARCHIVE_LAG:
                self.history.popleft()
        self.tree, self.pending = tree, None

    def expect_refusal(self, reason, interface, call, *arguments):
        try:
            self.call(interface, call, *arguments)
        except CallFailed as error:
            if not re.search(reason, str(error), re.IGNORECASE):
                raise
        else:
            raise AssertionError(f"the call was not refused: {self.tree.get(arguments[0])}")

    def check_read(self, interface, path):
        """Reads a file or lists a directory. That must be refused unless the user may read it."""
        node = self.tree[path]
        if not self.tree.may_read(interface.user, path):
            return self.expect_refusal(DENIED, interface, "list" if node.is_dir else "read", path)
        if node.is_dir:
            children = {basename(child): self.tree[child] for child in self.tree.children(path)}
            expected = {name: None if child.is_dir else len(child.data) for name, child in children.items()}
            found = self.call(interface, "list", path)
        else:
            expected, found = node.data, Contents(self.call(interface, "read", path))
        assert found == expected, f"expected {expected!r}, found {found!r}"

    def check_usage(self, interface, path):
        expected, found = self.tree.usage(path), self.call(interface, "usage", path)
        assert found == expected, f"expected {expected}, found {found}"

    def check_copy(self, local, mode_of):
        """Compares the modes and contents in a local directory with the live tree."""
        expected = Tree({path: (mode_of(node), node.data) for path, node in self.tree.below(self.root).items()})
        found = {}
        for path in [Path(local), *Path(local).rglob("*")]:
            data = None if path.is_dir() else Contents(path.read_bytes())
            found[self.root + str(path).removeprefix(local)] = path.stat().st_mode & 0o7777, data
        assert found == expected, f"the copy differs from the model:{expected.differences(found)}"

    def observe(self):
        log("reading the whole tree")
        try:
            return observe(self.root)
        except OSError as error:
            raise CallFailed(str(error)) from error
        finally:
            self.notice_restore()

    def observe_after(self, interrupted):
        """Reads the tree, after deleting the staging directory that one of these changes may have left."""
        found = self.observe()
        staging = [path for path in found if basename(path).startswith(".quarry-restore-")]
        if not staging or not any(change.is_staged for change in interrupted):
            return found
        self.run(ADMIN, "rm", "-r", *staging)
        return self.observe()

    def compare(self):
        """Compares the whole tree with the model, and learns the outcome of a change that has failed."""
        change = self.pending or Change(self.tree, self.tree, True)
        found = self.observe_after([change])
        assert change.explains(found), f"the tree differs from the model:{change.after.differences(found)}"
        self.settle(found if self.pending else self.tree)

    def recent_changes(self):
        """The changes that the restore may have taken back, newest first."""
        return [change for change in reversed(self.history) if change.ended > self.lost_at - ARCHIVE_LAG]

    def follow_restore(self):
        """Checks that a restore has lost only the latest changes.

        Returns the age of the oldest lost one, and the paths that a call may have changed in the older tree.
        """
        nothing = Change(self.tree, self.tree, True, self.lost_at)
        found = self.observe_after([self.pending or nothing, *self.recent_changes()])
        call = SpanningCall(self.root, self.pending or nothing, self.arguments if self.pending else ())
        first_lost = next((one for one in [nothing, *self.recent_changes()] if call.explains(one, found)), None)
        assert first_lost, f"the tree is not one of the last {ARCHIVE_LAG} s:{self.tree.differences(found)}"
        self.history.clear()
        self.tree, self.pending = found, None
        return max(0, self.lost_at - first_lost.ended), set() if first_lost is nothing else call.targets
