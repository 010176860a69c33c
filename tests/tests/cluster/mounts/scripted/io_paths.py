"""All ways to read and write a file see each other at once, as on a local disk."""

import contextlib
import ctypes
import itertools
import mmap
import multiprocessing
import os
import random
import subprocess

from rig import mount, opened, quarry, run, until

PAGE = mmap.PAGESIZE
MAPPED = 3 * PAGE
SYNC_FILE_RANGE_WRITE = 2

FLAGS = {
    "read-only": os.O_RDONLY,
    "read-write": os.O_RDWR,
    "write-only": os.O_WRONLY,
    "appending": os.O_WRONLY | os.O_APPEND,
    "reading and appending": os.O_RDWR | os.O_APPEND,
    "direct": os.O_RDWR | os.O_DIRECT,
    "direct write-only": os.O_WRONLY | os.O_DIRECT,
}


class File:
    """A file with a descriptor of each kind and a shared mapping, and the bytes that it must hold."""

    def __init__(self, path, draw, resources):
        self.draw = draw
        self.model = bytearray(draw.randbytes(MAPPED))
        self.files = {}
        for kind in draw.sample(list(FLAGS), len(FLAGS)):
            self.files[kind] = os.open(path, FLAGS[kind] | os.O_CREAT)
            resources.callback(os.close, self.files[kind])
        os.write(self.files["write-only"], self.model)
        self.mapping = resources.enter_context(mmap.mmap(self.files["read-write"], MAPPED))

    def kind_other_than(self, mode):
        return self.draw.choice([kind for kind, flags in FLAGS.items() if flags & os.O_ACCMODE != mode])

    def part_below(self, end):
        start = self.draw.randrange(end)
        return start, min(end, start + self.draw.choice([1, 100, PAGE, 2 * PAGE]))

    def record(self, start, data):
        self.model = self.model.ljust(start, b"\0")
        self.model[start : start + len(data)] = data

    def store(self):
        start, end = self.part_below(min(MAPPED, len(self.model)))
        self.mapping[start:end] = self.model[start:end] = self.draw.randbytes(end - start)
        return start, end

    def load(self):
        end = min(MAPPED, len(self.model))
        assert self.mapping[:end] == self.model[:end], "the mapping has wrong bytes"

    def write(self):
        kind = self.kind_other_than(os.O_RDONLY)
        start, end = self.part_below(MAPPED)
        data = self.draw.randbytes(end - start)
        assert os.pwrite(self.files[kind], data, start) == len(data)
        self.record(len(self.model) if FLAGS[kind] & os.O_APPEND else start, data)
        return kind, start, end

    def read(self):
        kind = self.kind_other_than(os.O_WRONLY)
        assert os.pread(self.files[kind], len(self.model) + 1, 0) == self.model, f"the {kind} descriptor reads wrong bytes"
        return kind

    def truncate(self):
        size = self.draw.randrange(1, MAPPED)
        os.ftruncate(self.files[self.kind_other_than(os.O_RDONLY)], size)
        self.model = self.model[:size].ljust(size, b"\0")
        return size

    def sync(self):
        os.fsync(self.files[self.kind_other_than(os.O_RDONLY)])


def every_kind_of_io_sees_the_others():
    calls = [File.store, File.write] * 3 + [File.load, File.read, File.truncate, File.sync]
    for option in ("defaults", "writeback", "strict"):
        place = mount(option, option)
        for seed in range(int(os.environ.get("QUARRY_SEEDS", "8"))):
            draw, name = random.Random(f"{option} {seed}"), f"{option}-{seed}"
            history = []
            try:
                with contextlib.ExitStack() as resources:
                    file = File(place / name, draw, resources)
                    for call in [*draw.choices(calls, k=40), File.sync]:
                        history.append((call.__name__, call(file)))
                assert quarry("cat", f"/{name}") == file.model, "the cluster has wrong bytes"
            except AssertionError as error:
                raise AssertionError(f"{name}: {error}, after {history}") from None


def a_new_file_stays_in_the_page_cache():
    path = mount("here") / "file"
    path.write_bytes(b"x" * MAPPED)
    assert int(subprocess.check_output(["fincore", "--noheadings", "--output=PAGES", path])) == MAPPED // PAGE


def a_rename_commits_a_store_to_a_page_that_was_never_read():
    here = mount("here")
    os.write(file := opened(here / "new"), b"x" * PAGE)
    mapping = mmap.mmap(file, PAGE)
    # A child would flush the descriptors that it inherits.
    later = subprocess.Popen(["sh", "-c", 'read _; exec "$QUARRY" cat /published'], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    mapping[:] = b"y" * PAGE
    os.rename(here / "new", here / "published")
    assert later.communicate()[0] == b"y" * PAGE


def a_dirty_page_undoes_no_remote_truncation():
    here, there = mount("here"), mount("there")
    for size in (0, PAGE + 5, PAGE + 100):
        os.write(file := opened(here / str(size)), b"x" * MAPPED)
        os.fsync(file)
        mapping = mmap.mmap(file, MAPPED)
        mapping[PAGE : PAGE + 10] = b"y" * 10
        os.truncate(there / str(size), size)
        mapping.flush()
        assert quarry("cat", f"/{size}") == (b"x" * PAGE + b"y" * 10 + b"x" * 90)[:size]


def a_dirty_page_undoes_no_append():
    here = mount("here")
    (here / "log").write_bytes(header := b"." * 8)
    mapping, reader = mmap.mmap(opened(here / "log"), len(header)), os.open(here / "log", os.O_RDONLY)
    records = [b"%6d\n" % number for number in range(300)]
    # A page fault would stop all threads of one interpreter.
    processes = multiprocessing.get_context("fork")
    is_done = processes.Event()

    def store():
        while not is_done.wait(random.random() * 0.002):
            mapping[:] = header

    def follow():
        while not is_done.wait(random.random() * 0.001):
            os.read(reader, PAGE)

    def write_back():
        while not is_done.wait(random.random() * 0.001):
            ctypes.CDLL(None).sync_file_range(reader, ctypes.c_int64(0), ctypes.c_int64(0), SYNC_FILE_RANGE_WRITE)

    others = [processes.Process(target=call, daemon=True) for call in (store, follow, write_back)]
    for other in others:
        other.start()
    log = opened(here / "log", os.O_APPEND)
    for record in records:
        os.write(log, record)
        os.fsync(log)
    is_done.set()
    for other in others:
        other.join()
    mapping.flush()
    assert (found := quarry("cat", "/log")) == header + b"".join(records), found
    assert not any(other.exitcode for other in others)


def the_readers_of_a_file_with_lost_writes_stay_coherent():
    here, there = mount("here"), mount("there")
    quarry("quota", "set", "/", "--bytes", "100K")
    for is_reported, is_changed_here in itertools.product([True, False], repeat=2):
        name = f"{is_reported}-{is_changed_here}"
        (here / name).write_bytes(b"old")
        reader, writer = os.open(here / name, os.O_RDONLY), opened(here / name)
        os.write(writer, b"x" * 200_000)
        if is_reported:
            with contextlib.suppress(OSError):
                os.fsync(writer)
            assert os.pread(reader, PAGE, 0) == b"old"
        else:
            # The commit fails in the background. Another machine's change makes the kernel ask for the size again.
            until(lambda name=name, reader=reader: os.utime(there / name) or os.fstat(reader).st_size == 3)
        with open((here if is_changed_here else there) / name, "ab", buffering=0) as log:
            log.write(b" and new")
            if not is_changed_here:
                os.fsync(log)
            assert os.pread(reader, PAGE, 0) == b"old and new", name
        with contextlib.suppress(OSError):
            os.close(writer)


def a_lost_append_is_reported_and_leaves_no_zeros():
    here, there = mount("here"), mount("there")
    quarry("quota", "set", "/", "--bytes", "100K")
    later_calls = [lambda file: None, lambda file: os.ftruncate(file, 900), lambda file: os.pwrite(file, b"w", 900)]
    for number, (is_shared, length, later_call) in enumerate(itertools.product([False, True], [200_000, 1_100_000], later_calls)):
        name = str(number)
        file, log = opened(here / name), opened(here / name, os.O_APPEND)
        ((there if is_shared else here) / name).write_bytes(b"old")
        assert os.read(file, 9) == b"old"
        errors = 0
        for call, *arguments in [(os.write, log, b"x" * length), (later_call, file), (os.close, file), (os.close, log)]:
            try:
                call(*arguments)
            except OSError:
                errors += arguments[0] == log
        assert errors and 0 not in quarry("cat", f"/{name}"), (number, errors)


run(globals())
