"""The process that makes one racer's calls. It knows nothing of the model.

It reads pickled calls from standard input, and answers each with an error message or a result.
"""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import pickle
import sys
from pathlib import Path

# No file grows beyond this.
MAPPED = 16 << 20
MS_SYNC = 4

LIBC = ctypes.CDLL(None, use_errno=True)
BUFFER = ctypes.create_string_buffer(1 << 20)


def libc(name, *arguments):
    """Unlike the functions of `os`, this does not hide EINTR."""
    function = getattr(LIBC, name)
    function.restype = ctypes.c_int if name in ("msync", "munmap", "fsync", "ftruncate") else ctypes.c_long
    result = function(*(ctypes.c_long(one) if isinstance(one, int) else one for one in arguments))
    if result == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def read_with(name, file, length, *offset):
    return ctypes.string_at(BUFFER, libc(name, file, BUFFER, length, *offset))


def pointer(offset):
    return ctypes.byref(ctypes.c_long(offset))


def check_written(count, data):
    if count != len(data):
        raise OSError(f"short write: {count} of {len(data)} bytes")


class OpenFile:
    """The descriptors and the mapping of a file on a mount.

    The kernel copies between the mapping and `scratch`, so that SIGBUS becomes EFAULT or a short count.
    """

    # Portable builds of Python lack os.memfd_create.
    scratch = LIBC.memfd_create(b"scratch", 0)
    pipe = os.pipe()

    def __init__(self, path):
        with contextlib.ExitStack() as stack:
            self.reader, self.writer, self.overwriter, self.appender = (
                stack.enter_context(open(os.open(path, flags), "rb", buffering=0)).fileno()
                for flags in (os.O_RDONLY, os.O_RDWR, os.O_WRONLY, os.O_WRONLY | os.O_APPEND)
            )
            self.resources = stack.pop_all()
        self.address = None
        self.path, self.directory = path, Path(path + ".d")

    def mapping(self):
        if not self.address:
            self.address = libc("mmap", 0, MAPPED, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, self.writer, 0)
            self.resources.callback(libc, "munmap", self.address, MAPPED)
        return self.address

    def flock(self, mode):
        fcntl.flock(self.writer, getattr(fcntl, mode))

    def fcntl(self, mode):
        fcntl.lockf(self.writer, getattr(fcntl, mode))

    def fstat(self):
        return os.fstat(self.reader).st_size

    def seek_end(self):
        return os.lseek(self.writer, 0, os.SEEK_END)

    # These read from `offset` to the end of the file, `step` bytes at a time.

    def read(self, offset, step):
        os.lseek(self.writer, offset, os.SEEK_SET)
        return self.collect(offset, lambda _: read_with("read", self.writer, step))

    def pread(self, offset, step):
        return self.collect(offset, lambda at: read_with("pread", self.reader, step, at))

    def sendfile(self, offset, step):
        return self.collect(offset, lambda at: os.read(self.pipe[0], libc("sendfile", self.pipe[1], self.reader, pointer(at), step)))

    def splice(self, offset, step):
        return self.collect(offset, lambda at: os.read(self.pipe[0], libc("splice", self.writer, pointer(at), self.pipe[1], 0, step, 0)))

    @staticmethod
    def collect(offset, read):
        data = bytearray()
        while piece := read(offset + len(data)):
            data += piece
        return bytes(data)

    def load(self, offset, length):
        """Reads from the mapping, up to the first page that raises SIGBUS."""
        try:
            return os.pread(self.scratch, libc("pwrite", self.scratch, self.mapping() + offset, length, 0), 0)
        except OSError as error:
            if error.errno != errno.EFAULT:
                raise
            return b""

    def store(self, offset, data):
        os.pwrite(self.scratch, data, 0)
        check_written(libc("pread", self.scratch, self.mapping() + offset, len(data), 0), data)
        libc("msync", self.mapping(), MAPPED, MS_SYNC)

    def write(self, offset, data):
        check_written(libc("pwrite", self.writer, data, len(data), offset), data)

    def write_only(self, offset, data):
        check_written(libc("pwrite", self.overwriter, data, len(data), offset), data)

    def append(self, data):
        check_written(libc("write", self.appender, data, len(data)), data)

    def truncate(self, size):
        libc("ftruncate", self.writer, size)

    def open_truncating(self):
        # Closing it now would release the process's fcntl lock.
        self.resources.callback(os.close, os.open(f"/proc/self/fd/{self.writer}", os.O_WRONLY | os.O_TRUNC))

    def fsync(self):
        libc("fsync", self.appender)
        libc("fsync", self.writer)

    def open_locked(self):
        self.locked = self.resources.enter_context(open(self.path, "rb"))  # noqa: SIM115
        try:
            fcntl.flock(self.locked, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.locked.close()
        return not self.locked.closed

    def close_locked(self):
        self.locked.close()

    # These use names in a directory beside the file.

    def make_directory(self):
        self.directory.mkdir()

    def sync_directory(self):
        """A mount with -o writeback promises nothing before this."""
        directory = os.open(self.directory, os.O_RDONLY)
        try:
            libc("fsync", directory)
        finally:
            os.close(directory)

    def each(self, look, names):
        def attempt(name):
            with contextlib.suppress(FileNotFoundError):
                return look(self.directory / name)

        return list(map(attempt, names))

    def sizes_of(self, *names):
        return self.each(os.path.getsize, names)

    def contents_of(self, *names):
        return self.each(Path.read_bytes, names)

    def listed(self, *names):
        return list(map(dict.fromkeys(os.listdir(self.directory), True).get, names))

    def save(self, name, data):
        (self.directory / name).write_bytes(data)
        self.sync_directory()

    def publish(self, name, data):
        """Writes and renames, and closes only much later."""
        new = self.resources.enter_context(open(self.directory / data[:7].hex(), "xb", buffering=0))  # noqa: SIM115
        check_written(new.write(data), data)
        self.rename(new.name, name)

    def rename(self, old, new):
        os.rename(self.directory / old, self.directory / new)
        self.sync_directory()

    def rename_and_look(self, old, new, elsewhere):
        """Looks through another mount sooner than another racer could."""
        self.sizes_of(*(paths := [Path(elsewhere, old), Path(elsewhere, new)]))
        os.rename(self.directory / old, self.directory / new)
        seen = self.sizes_of(*paths)
        self.sync_directory()
        return seen

    def remove(self, name):
        os.remove(self.directory / name)
        self.sync_directory()

    def churn(self, name):
        for _ in range(3):
            (self.directory / f"{name}.tmp").touch()
            os.rename(self.directory / f"{name}.tmp", self.directory / name)


def connect(names):
    """The interfaces of these names. A racer that has none needs only the standard library."""
    if not names:
        return {}
    sys.path.append(str(Path(__file__).parent.parent))
    import interfaces

    kinds = {name: getattr(interfaces, name) for name in names}
    return {name: kind("root" if kind.serves_admins else "anna") for name, kind in kinds.items()}


def main(mount, *names):
    os.umask(0)
    interfaces, files = connect(names), {}

    def execute(interface, path, call, *arguments):
        if interface:
            return interfaces[interface].call(call, path, *arguments)
        if call == "create":
            with open(mount + path, "xb") as file:
                file.write(*arguments)
                file.flush()
                os.fsync(file)
        elif call == "open":
            files[path] = OpenFile(mount + path)
        elif call == "close":
            files.pop(path).resources.close()
        else:
            return getattr(files[path], call)(*arguments)

    while sys.stdin.buffer.peek(1):
        try:
            reply = None, execute(*pickle.load(sys.stdin.buffer))
        except (AssertionError, AttributeError, KeyError, TypeError):
            raise
        except Exception as error:  # noqa: BLE001
            reply = f"{type(error).__name__}: {error}", None
        try:
            pickle.dump(reply, sys.stdout.buffer)
            sys.stdout.buffer.flush()
        except BrokenPipeError:
            # A traceback would bury the defect that has ended the race.
            os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
