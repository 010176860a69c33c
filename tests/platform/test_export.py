"""Uses file handles and directory positions as an NFS server does."""

import ctypes
import errno
import os
import struct

from harness import run

libc = ctypes.CDLL(None, use_errno=True)


def handle_of(path):
    handle = ctypes.create_string_buffer(struct.pack("I", 128), 136)
    assert libc.name_to_handle_at(-1, bytes(path), handle, ctypes.byref(ctypes.c_int()), 0) == 0
    return handle


def use(place, handle, action):
    top = os.open(place, os.O_RDONLY)
    file = libc.open_by_handle_at(top, handle, os.O_RDONLY)
    os.close(top)
    if file < 0:
        return ctypes.get_errno()
    try:
        return action(file)
    finally:
        os.close(file)


def entries_after(folder, position):
    """Opens a directory for one short read. Returns the names and the next position."""
    file, page, names = os.open(folder, os.O_RDONLY), ctypes.create_string_buffer(1024), []
    os.lseek(file, position, os.SEEK_SET)
    length, at = libc.getdents64(file, page, 1024), 0
    os.close(file)
    while at < length:
        position, size = struct.unpack_from("qH", page, at + 8)
        names.append(page[at + 19 : at + size].split(b"\0")[0].decode())
        at += size
    return (names, position) if length >= 0 else ctypes.get_errno()


def test_handles_survive_a_remount_but_not_a_removal(mount):
    run("quarry", "mkdir", "-p", "/share/tree")
    run("quarry", "mkdir", "--shard", 2, "/share/far")
    names = ["far/kept", "deleted", "tree/inside", "moved"]
    with mount("export,subdir=/share") as place:
        (place / "far/dir").mkdir()
        for name in names:
            (place / name).write_text(name)
        kept, deleted, inside, moved, folder = (handle_of(place / name) for name in [*names, "far/dir"])
    run("quarry", "rm", "-r", "/share/deleted", "/share/tree")
    run("quarry", "mv", "/share/moved", "/")
    with mount("export,subdir=/share") as place:
        assert use(place, kept, lambda file: os.read(file, 99)) == b"far/kept"
        run("quarry", "truncate", "-s", 3, "/share/far/kept")
        assert use(place, kept, lambda file: os.read(file, 99)) == b"far"
        assert use(place, folder, lambda file: os.readlink(f"/proc/self/fd/{file}")) == f"{place}/far/dir"
        assert [use(place, handle, os.fstat) for handle in (deleted, inside, moved)] == [errno.ESTALE] * 3
    with mount("export") as place:
        assert [use(place, handle, os.fstat) for handle in (deleted, inside)] == [errno.ESTALE] * 2
    assert "writeback" in run("quarry", "mount", "-o", "export,writeback", place, fails=True)


def test_positions_survive_a_remount_and_deletions(mount):
    expected = [f"{number:03}" for number in range(400)]
    run("quarry", "mkdir", "/many")
    run("quarry", "touch", *(f"/many/{name}" for name in expected))
    with mount("export,subdir=/many") as place:
        assert os.listdir(place) == expected
        seen, position = entries_after(place, 0)
    run("quarry", "rm", "/many/000")
    with mount("export,subdir=/many") as place:
        while (page := entries_after(place, position))[0]:
            names, position = page
            seen += names
            for name in names:
                (place / name).unlink()
    assert seen == [".", "..", *expected]
    with mount("export,subdir=/many") as place:
        assert entries_after(place, position) == errno.EINVAL
