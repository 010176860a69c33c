"""Reading, writing and the namespace."""

import errno
import gzip
import io
import os
import pathlib
import random
import subprocess

import fsspec
import pytest
from quarry import QuarryFileSystem

MIB = 1 << 20


def test_reads_of_any_size_and_order_return_the_files_bytes(fs: QuarryFileSystem, root: str, tmp_path) -> None:
    rng = random.Random(1)
    data = rng.randbytes(2 * MIB + 17) + bytes(2 * MIB) + rng.randbytes(MIB) + bytes(MIB)
    # put turns the zeros into holes.
    (tmp_path / "f").write_bytes(data)
    fs.put_file(tmp_path / "f", f"{root}/f")
    assert fs.cat(f"{root}/f") == data
    model = io.BytesIO(data)
    with fs.open(f"{root}/f") as file:
        for _ in range(150):
            if rng.random() < 0.3:
                offset = rng.randrange(len(data) + 100)
                assert file.seek(offset) == model.seek(offset)
            size = rng.choice([0, 1, 100, 70_000, 300_000, MIB + 1])
            method = rng.choice(["read", "readline", "readinto"])
            if method == "readinto":
                ours, theirs = bytearray(b"?" * size), bytearray(b"?" * size)
                assert file.readinto(ours) == model.readinto(theirs)
                assert ours == theirs
            else:
                assert getattr(file, method)(size) == getattr(model, method)(size)
            assert file.tell() == model.tell()
    for start, end in [(5, 9), (-4, None), (-9, -5), (9, 5), (len(data) - 1, len(data) + 9), (len(data) + 1, None)]:
        assert fs.cat_file(f"{root}/f", start, end) == data[start:end]


def test_a_file_appears_whole_when_it_is_closed(fs: QuarryFileSystem, root: str) -> None:
    path = f"{root}/new/directory/f"
    pieces = [random.randbytes(size) for size in [1, 0, 700_000, 700_000, 2 * MIB + 1, 5]]
    with fs.open(path, "wb") as file:
        for piece in pieces:
            assert file.write(piece) == len(piece)
        file.flush()
        assert not fs.exists(path)
    assert fs.cat(path) == b"".join(pieces)
    with pytest.raises(ValueError):
        file.write(b"late")


@pytest.mark.parametrize(("mode", "data"), [("wb", b"new" * MIB), ("w", "new")], ids=["binary", "text"])
@pytest.mark.parametrize("compression", [None, "gzip"])
def test_an_exception_keeps_the_old_file(fs: QuarryFileSystem, root: str, mode: str, data, compression) -> None:
    fs.pipe(f"{root}/f", b"old")
    with pytest.raises(KeyError), fs.open(f"{root}/f", mode, compression=compression) as file:
        file.write(data)
        raise KeyError
    del file
    with pytest.raises(LookupError):
        fs.open(f"{root}/f", "w", encoding="no such encoding")
    assert fs.cat(f"{root}/f") == b"old"


def test_only_one_exclusive_writer_succeeds(fs: QuarryFileSystem, root: str) -> None:
    first, second = fs.open(f"{root}/f", "xb"), fs.open(f"{root}/f", "xb")
    first.write(b"first")
    second.write(b"second")
    first.close()
    with pytest.raises(FileExistsError):
        second.close()
    assert fs.cat(f"{root}/f") == b"first"


def test_appenders_do_not_overwrite_each_other(fs: QuarryFileSystem, root: str) -> None:
    with fs.open(f"{root}/log", "a") as one, fs.open(f"{root}/log", "ab") as other:
        print("1", file=one, flush=True)
        other.write(b"2\n")
        other.flush()
        print("3", file=one)
    with fs.open(f"{root}/log") as file:
        assert file.readlines() == [b"1\n", b"2\n", b"3\n"]


def test_text_and_compression(fs: QuarryFileSystem, root: str) -> None:
    with fs.open(f"{root}/a.gz", "wt", compression="infer", encoding="utf-8") as file:
        file.write("größe\n")
    assert gzip.decompress(fs.cat(f"{root}/a.gz")).decode() == "größe\n"
    with fsspec.open(f"quarry://{root}/a.gz", "rt", compression="infer", encoding="utf-8") as file:
        assert list(file) == ["größe\n"]


@pytest.mark.parametrize("cache", ["blockcache", "simplecache"])
def test_fsspecs_local_caches_work_on_top(fs: QuarryFileSystem, root: str, tmp_path, cache: str) -> None:
    fs.pipe(f"{root}/f", b"cached")
    with fsspec.open(f"{cache}::quarry://{root}/f", **{cache: {"cache_storage": str(tmp_path)}}) as file:
        assert file.read() == b"cached"


def test_an_open_file_outlives_its_replacement(fs: QuarryFileSystem, root: str) -> None:
    fs.pipe(f"{root}/f", b"old" * 1000)
    version = fs.ukey(f"{root}/f")
    with fs.open(f"{root}/f") as file:
        fs.pipe(f"{root}/f", b"new" * 1000)
        assert file.read() == b"old" * 1000
    assert fs.ukey(f"{root}/f") != version


def test_the_umask_applies_and_a_replaced_file_keeps_its_mode(fs: QuarryFileSystem, root: str) -> None:
    usual = os.umask(0o077)
    try:
        fs.pipe(f"{root}/private/f", b"secret")
    finally:
        os.umask(usual)
    fs.pipe(f"{root}/private/f", b"new secret")
    assert fs.info(f"{root}/private")["mode"] == 0o700
    assert fs.info(f"{root}/private/f")["mode"] == 0o600
    with fs.transaction:
        fs.write_text(f"{root}/private/f", "newest secret")
    assert fs.info(f"{root}/private/f")["mode"] == 0o600


def test_a_replaced_file_keeps_its_owner_and_acl(fs: QuarryFileSystem, root: str) -> None:
    def quarry(*words: str) -> bytes:
        return subprocess.check_output([os.environ.get("QUARRY_BINARY", "quarry"), *words, path])

    path, source = f"{root}/f", f"{root}/source"
    fs.pipe({path: b"old", source: b"copied"})
    quarry("chown", "4001:4002")
    quarry("acl", "set", "user:4003:r,group::-,other::-")
    before = quarry("acl", "get")
    for write in (lambda: fs.pipe(path, b"new"), lambda: fs.write_text(path, "new"), lambda: fs.cp_file(source, path)):
        write()
        assert quarry("acl", "get") == before
        with fs.transaction:
            write()
        assert quarry("acl", "get") == before


def test_touch_without_truncate_keeps_the_contents(fs: QuarryFileSystem, root: str) -> None:
    old, new, staged, removed = (f"{root}/{name}" for name in ("old", "d/new", "staged", "removed"))
    fs.pipe({old: b"old", removed: b"removed"})
    before = fs.modified(old)
    fs.touch(old, truncate=False)
    fs.touch(new, truncate=False)
    assert fs.modified(old) > before
    with fs.transaction:
        fs.pipe(staged, b"staged")
        fs.rm(removed)
        for path in (old, staged, removed):
            fs.touch(path, truncate=False)
    assert [fs.cat_file(path) for path in (old, new, staged, removed)] == [b"old", b"", b"staged", b""]
    fs.touch(old)
    assert fs.cat_file(old) == b""


def test_paths_can_be_written_in_many_ways(fs: QuarryFileSystem, root: str) -> None:
    name = "é \udcff#?%20"
    fs.pipe_file(f"{root}/{name}", b"x")
    forms = [f"quarry://{root}", f"quarry:/{root}/", f"QUARRY://{root}", root[1:], f"/{root}/./", pathlib.Path(root)]
    for form in forms:
        assert fs.ls(form) == [f"{root}/{name}"]
    assert fs.cat_file(fs.unstrip_protocol(f"{root}/{name}")) == b"x"


def test_errors_are_the_usual_ones_and_name_the_path(fs: QuarryFileSystem, root: str) -> None:
    fs.pipe(f"{root}/d/f", b"x")
    with pytest.raises(FileNotFoundError, match="missing") as caught:
        fs.cat(f"{root}/missing")
    assert caught.value.code == "NotFound"
    with pytest.raises(IsADirectoryError):
        fs.open(f"{root}/d")
    with pytest.raises(IsADirectoryError):
        fs.open(f"{root}/d", "wb")
    with pytest.raises(IsADirectoryError):
        fs.rm(f"{root}/d")
    with pytest.raises(FileExistsError):
        fs.mkdir(f"{root}/d")
    with pytest.raises(OSError) as caught:
        fs.rmdir(f"{root}/d")
    assert caught.value.errno == errno.ENOTEMPTY
    with pytest.raises(FileNotFoundError):
        QuarryFileSystem(auto_mkdir="no").pipe(f"{root}/missing/f", b"x")
    with pytest.raises(NotImplementedError):
        fs.open(f"{root}/d/f", "r+b")
    assert fs.find(root) == [f"{root}/d/f"]


def test_bad_options_are_refused(tmp_path) -> None:
    with pytest.raises(TypeError, match="clustr"):
        QuarryFileSystem(clustr="client.toml")
    for timeout in [0, "soon"]:
        with pytest.raises(ValueError, match="timeout"):
            QuarryFileSystem(timeout=timeout).ls("/")
    # A cluster that cannot be used must not look empty.
    broken = QuarryFileSystem(tmp_path / "missing.toml")
    for method in [broken.exists, broken.isdir, broken.isfile, broken.find]:
        with pytest.raises(OSError, match="missing.toml"):
            method("/")


def test_rm_removes_only_what_it_is_given(fs: QuarryFileSystem, root: str) -> None:
    fs.pipe({f"{root}/{name}": b"x" for name in ["a[1]", "a1", "b1", "b2", "kept/f", "tree/d/f"]})
    with fs.transaction as transaction:
        transaction.symlink("../kept", f"{root}/tree/link")
    for path in ["", "quarry://", f"{root}/kept/.."]:
        with pytest.raises(ValueError, match="refusing"):
            fs.rm(path, recursive=True)
    fs.rm([f"{root}/a[1]", f"{root}/b*"])
    fs.rm(f"{root}/tree", recursive=True)
    assert fs.find(root) == [f"{root}/a1", f"{root}/kept/f"]


def test_recursive_copies_do_not_write_through_links(fs: QuarryFileSystem, root: str, tmp_path) -> None:
    fs.pipe({f"{root}/source/d/f": b"new", f"{root}/kept/f": b"old", f"{root}/b/d/other": b""})
    fs.makedirs(f"{root}/a")
    with fs.transaction as transaction:
        transaction.symlink("../kept", f"{root}/a/d")
        transaction.symlink("../../kept/f", f"{root}/b/d/f")
    fs.get(f"{root}/source/", str(tmp_path), recursive=True)
    for copy, source in [(fs.copy, f"{root}/source/"), (fs.put, f"{tmp_path}/")]:
        for destination in "ab":
            with pytest.raises(OSError, match="symbolic link"):
                copy(source, f"{root}/{destination}", recursive=True)
    assert fs.cat(f"{root}/kept/f") == b"old"
    fs.copy(f"{root}/source/d/", f"{root}/a/d", recursive=True)
    assert fs.cat(f"{root}/kept/f") == b"new"


def test_mv_renames(fs: QuarryFileSystem, root: str) -> None:
    fs.pipe({f"{root}/a/f": b"a", f"{root}/b/f": b"b"})
    inode = fs.info(f"{root}/a/f")["ino"]
    with pytest.raises(ValueError, match="same name"):
        fs.mv(f"{root}/*/f", f"{root}/all")
    fs.mv(f"{root}/a", f"{root}/b", recursive=True)
    fs.mv(f"{root}/b/a/*", f"{root}/c")
    fs.mv([f"{root}/c/f"], [f"{root}/b/f"])
    assert fs.find(root) == [f"{root}/b/f"]
    assert fs.info(f"{root}/b/f")["ino"] == inode


def test_a_snapshot_keeps_old_files_readable(fs: QuarryFileSystem, root: str, tmp_path) -> None:
    fs.pipe(f"{root}/d/f", b"old")
    snapshot = fs.take_snapshot(root, "first")
    fs.pipe(f"{root}/d/f", b"newer")
    assert (snapshot.name, snapshot.files, snapshot.size) == ("first", 1, 3)
    assert fs.snapshots(root) == [snapshot]
    assert fs.ls(f"{root}/.snapshot") == [snapshot.path]
    old = f"{snapshot.path}/d/f"
    assert fs.glob(f"{root}/.snapshot/*/d/*") == [old]
    fs.get(old, str(tmp_path / "f"))
    assert fs.cat(old) == (tmp_path / "f").read_bytes() == b"old"
    with pytest.raises(OSError) as caught:
        fs.pipe(old, b"x")
    assert caught.value.errno == errno.EROFS
    fs.cp(old, f"{root}/d/f")
    fs.delete_snapshot(root, "first")
    assert not fs.exists(old)
    assert fs.cat(f"{root}/d/f") == b"old"


def test_an_exceeded_quota_is_edquot(fs: QuarryFileSystem, root: str) -> None:
    subprocess.run([os.environ.get("QUARRY_BINARY", "quarry"), "quota", "set", root, "--bytes", "4"], check=True)
    fs.pipe_file(f"{root}/fits", b"1234")
    with pytest.raises(OSError) as caught:
        fs.pipe_file(f"{root}/more", b"5")
    assert (caught.value.errno, caught.value.code) == (errno.EDQUOT, "QuotaExceeded")


def test_a_second_read_comes_from_the_disk_cache(root, tmp_path):
    cached, data = fsspec.filesystem("quarry", cache_dir=tmp_path, cache_size="1G"), b"x" * 500_000
    cached.pipe_file(f"{root}/file", data)
    # The cache is written in the background.
    for _ in range(10_000):
        assert cached.cat_file(f"{root}/file") == data
        if cached.cache_stats()["hit_bytes"]:
            break
    assert min(cached.cache_stats().values()) > 0
    with pytest.raises(ValueError, match="cache_size"):
        fsspec.filesystem("quarry", cache_dir=tmp_path, cache_size="much").ls(root)
