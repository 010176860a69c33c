"""A transaction applies all of its changes or none."""

import pytest
from quarry import PreconditionFailedError, QuarryFileSystem


def test_changes_appear_together_at_the_end(fs: QuarryFileSystem, root: str, tmp_path) -> None:
    fs.pipe({f"{root}/live/old": b"old", f"{root}/source": b"source"})
    before = fs.find(root, withdirs=True)
    with fs.transaction as transaction:
        with fs.open(f"{root}/next/large", "wb") as file:
            file.write(b"large" * 300_000)
        fs.pipe(f"{root}/next/small", b"small")
        fs.cp(f"{root}/source", f"{root}/next/copy")
        for name in ["one", "two"]:
            (tmp_path / "reused").write_text(name)
            fs.put_file(tmp_path / "reused", f"{root}/next/{name}")
        fs.rm(f"{root}/live", recursive=True)
        fs.mv(f"{root}/next", f"{root}/live")
        transaction.symlink("live/small", f"{root}/link")
        transaction.counter_add(f"{root}/count", 5)
        transaction.counter_add(f"{root}/count")
        assert fs.find(root, withdirs=True) == before
    assert transaction.counters == [5, 6]
    expected = {"large": b"large" * 300_000, "small": b"small", "copy": b"source", "one": b"one", "two": b"two"}
    assert fs.cat(f"{root}/live/*") == {f"{root}/live/{name}": data for name, data in expected.items()}
    assert fs.cat(f"{root}/link") == b"small"


def test_a_false_precondition_changes_nothing(fs: QuarryFileSystem, root: str) -> None:
    fs.pipe(f"{root}/manifest", b"1")
    other = QuarryFileSystem(skip_instance_cache=True)
    with pytest.raises(PreconditionFailedError, match="manifest"), fs.transaction as transaction:
        transaction.unchanged(f"{root}/manifest", fs.info(f"{root}/manifest")["version"])
        fs.pipe({f"{root}/part": b"x", f"{root}/manifest": b"ours"})
        other.pipe(f"{root}/manifest", b"theirs")
    assert fs.cat(f"{root}/*") == {f"{root}/manifest": b"theirs"}
    with pytest.raises(PreconditionFailedError), fs.transaction:
        fs.pipe_file(f"{root}/manifest", b"ours", mode="create")


def test_a_failure_changes_nothing(fs: QuarryFileSystem, root: str) -> None:
    fs.pipe(f"{root}/kept", b"x")
    with pytest.raises(KeyError), fs.transaction:
        fs.rm(f"{root}/kept")
        raise KeyError
    with pytest.raises(FileNotFoundError), fs.transaction:
        fs.rm(f"{root}/kept")
        fs.mv(f"{root}/missing", f"{root}/other")
    with pytest.raises(OSError, match="still open"), fs.transaction:
        fs.rm(f"{root}/kept")
        fs.open(f"{root}/half", "wb").write(b"half")
    assert fs.ls(root) == [f"{root}/kept"]


def test_a_change_is_never_added_to_a_transaction_that_will_not_commit(fs: QuarryFileSystem, root: str) -> None:
    with pytest.raises(ValueError, match="not running"):
        fs.transaction.counter_add(f"{root}/count")
    with fs.transaction as transaction:
        fs.pipe(f"{root}/f", b"x")
        with pytest.raises(ValueError, match="already"), fs.transaction:
            pass
    with pytest.raises(ValueError, match="not running"):
        transaction.counter_add(f"{root}/count")
    assert fs.ls(root) == [f"{root}/f"]
