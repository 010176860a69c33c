"""A descriptor that stays open shows only sizes and bytes that the file had."""

import fcntl
import mmap
import os
import random
import signal
import time

from rig import background, mount, opened, quarry, run, until, worker


def spliced(file, length, offset):
    out, into = os.pipe()
    os.sendfile(into, file, offset, length)
    os.close(into)
    with open(out, "rb") as pipe:
        return pipe.read()


def rewrite(file, change):
    fcntl.flock(file, fcntl.LOCK_EX)
    os.lseek(file, 0, os.SEEK_SET)
    old = b"".join(iter(lambda: os.read(file, 4096), b""))
    os.ftruncate(file, 0)
    os.pwrite(file, change(old), 0)
    fcntl.flock(file, fcntl.LOCK_UN)


def a_remote_truncation_leaves_no_zeros():
    one, other = mount("one"), mount("other")
    for place in (one, mount("ttl", "ttl=60"), mount("strict", "strict")):
        here, there = opened(place / place.name), opened(other / place.name)
        rewrite(here, lambda _: b"job\n" * 5000)
        rewrite(there, lambda old: old[:4])
        rewrite(here, lambda old: old + b"new\n")
        assert quarry("cat", f"/{place.name}") == b"job\nnew\n"

    def shortened(name, size):
        file = opened(one / name)
        os.write(file, b"x" * 50_000)
        os.fsync(file)
        mapping = mmap.mmap(file, 50_000)
        os.truncate(other / name, size)
        return file, mapping

    for size in (0, 5, 4096, 9000):
        for offset in (0, 8999, 20_000):
            for read in (os.pread, spliced):
                file, _ = shortened(f"{size}-{offset}-{read.__name__}", size)
                assert read(file, 4096, offset) == (b"x" * size)[offset:][:4096], (size, offset, read)
                assert os.lseek(file, 0, os.SEEK_END) == size

    _, mapping = shortened("mapped", 5)
    if (child := os.fork()) == 0:
        os._exit(mapping[20_000])
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGBUS

    # Without invalidations, a read discovers the truncation. The first page is in a pipe by then.
    (other / "piped").write_bytes(b"x" * 50_000)
    file, (out, into) = opened("strict/piped"), os.pipe()
    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)
    os.sendfile(into, file, 0, 4096)
    os.truncate(other / "piped", 5)
    assert spliced(file, 9, 20_000) == b""
    assert os.read(out, 4096) == b"x" * 4096

    # A detached mount cannot reach itself by its path.
    file = opened(one / "detached")
    os.write(file, b"x" * 50_000)
    os.fsync(file)
    quarry("umount", "--lazy", one)
    os.truncate(other / "detached", 5)
    assert os.pread(file, 4096, 0) == b"xxxxx"


def a_remote_truncation_zeroes_no_local_write():
    one, other = mount("one"), mount("other")

    def pause():
        time.sleep(random.uniform(0, 0.005))

    def read(file):
        assert 0 not in os.pread(file, 4096, 0)

    def write(file, uncached):
        pause()
        os.pwrite(file, b"w" * random.choice([468, 5000]), 0)
        read(uncached)
        os.fsync(file)

    def truncate(file):
        os.pwrite(file, b"t" * 14_000, 0)
        os.fsync(file)
        pause()
        os.ftruncate(file, 65)
        pause()

    def repeat(step, *files):
        end = time.monotonic() + 5
        while time.monotonic() < end:
            step(*files)

    racers = []
    for name in "abc":
        here, uncached, there = opened(one / name), opened(one / name, os.O_DIRECT), opened(other / name)
        racers += [background(repeat, *work) for work in [(read, here), (write, here, uncached), (truncate, there)]]
    for racer in racers:
        racer.result()


def a_late_truncation_hides_no_later_growth():
    one, other, slow = mount("one"), mount("other"), mount("slow")
    file, there = opened(one / "file"), opened(other / "file")
    for _ in range(3):
        os.pwrite(file, b"x" * 100, 0)
        os.fsync(file)
        (slow / "file").stat()
        # The leader holds the truncation's reply for this mount, while the other one extends the file.
        os.kill(pid := worker(slow), signal.SIGSTOP)
        try:
            truncating = background(os.ftruncate, file, 10)
            until(lambda: os.fstat(there).st_size == 10)
            os.pwrite(there, b"y" * 20_000, 10)
            os.fsync(there)
            truncating.result()
        finally:
            os.kill(pid, signal.SIGCONT)
        # This uses the kernel's size without a request, as a mapping does.
        until(lambda: spliced(file, 30_000, 0) == b"x" * 10 + b"y" * 20_000)


def a_seek_finds_no_size_from_before_a_truncation():
    one, strict = mount("one"), mount("strict", "strict")
    writer, seeker = opened(one / "file"), opened(strict / "file")
    for turn in range(60):
        os.ftruncate(writer, 400)
        assert os.lseek(seeker, 0, os.SEEK_END) == 400
        os.ftruncate(writer, 1)
        # The file should grow again while the mount is lowering the kernel's size.
        growing = background(os.ftruncate, writer, 1000)
        time.sleep(turn % 30 / 10_000)
        assert os.lseek(seeker, 0, os.SEEK_END) in (1, 1000), turn
        growing.result()


run(globals())
