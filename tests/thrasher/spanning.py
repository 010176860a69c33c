"""The model of a call that was in progress during a restore. If it was not yet sent, it runs on the restored tree."""

from model import Change, Tree, is_live


def is_within(path, tops):
    return any(f"{path}/".startswith(f"{top}/") for top in tops)


def part(tree, paths):
    return Tree({path: node for path, node in tree.items() if path in paths})


def explains_part(change, found, paths):
    return Change(part(change.before, paths), part(change.after, paths), change.atomic).explains(part(found, paths))


class SpanningCall:
    def __init__(self, root, change, arguments):
        self.change = change
        words = {one.removeprefix("quarry://") for one in arguments if isinstance(one, str)}
        changed = {path for path in change.before | change.after if change.before.get(path) != change.after.get(path)}
        self.named = changed | {word for word in words if is_within(word, [root])}
        # Of the calls that name the root, only this one changes all that is below it.
        self.replaces_root = {"snapshot", "restore", root} <= words and "--to" not in words
        # The model does not have the deleted versions.
        self.undeletes = "undelete" in words
        self.targets = {path for path in self.named - {root} if is_live(path) or path in changed}

    def reach(self, trees):
        """The paths that the call can change in these trees."""
        paths = set(self.named)
        for tree in trees:
            for path, node in tree.items():
                if is_within(path, self.targets) or self.replaces_root and is_live(path):
                    paths.update([path], tree.links(path) if is_live(path) else [])
                elif node.is_dir and any(is_within(target, [path]) for target in self.targets):
                    # S3 and HDFS create missing parents, and S3 removes empty ones.
                    paths.update(path for other in trees if path not in other)
        return paths

    def is_predictable_on(self, tree):
        """Whether all that the call depends on is as it was when the call began."""

        def inputs(one):
            below = {path: (node, one.links(path)) for path, node in one.items() if is_within(path, self.named)}
            parents = (path for path in one if any(target.startswith(f"{path}/") for target in self.targets))
            return below, {path: (one[path].is_dir, len(one.children(path)) > 1) for path in parents}

        return tree is self.change.before or not self.undeletes and inputs(tree) == inputs(self.change.before)

    def explains(self, lost, found):
        """Whether that tree can result from a restore to the time of the change `lost`, and from this call."""
        if lost.explains(found):
            return True
        trees = [lost.before, lost.after, self.change.after, found]
        reach = self.reach(trees)
        if not explains_part(lost, found, set().union(*trees) - reach):
            return False
        is_predictable = self.is_predictable_on(lost.before) and self.is_predictable_on(lost.after)
        return not is_predictable or explains_part(self.change, found, reach)
