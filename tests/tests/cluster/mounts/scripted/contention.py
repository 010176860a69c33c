"""Several mounts work on one file or directory at once."""

import fcntl
import os

from rig import background, is_locked, mount, opened, run

ROUNDS = 15
RECORD = 10


def append_under_locks(places, lock):
    """Each holder finds its record where it expects it, although it kept the file open while it waited."""

    def append(place):
        written = {}
        for number in range(ROUNDS):
            file = os.open(place / lock.__name__, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
            lock(file, fcntl.LOCK_EX)
            record = f"{place.name} {number}".encode().ljust(RECORD)
            os.write(file, record)
            written[os.lseek(file, 0, os.SEEK_CUR)] = record
            os.close(file)
        return written.items()

    jobs = [background(append, place) for place in places]
    ends, records = zip(*sorted(item for job in jobs for item in job.result()), strict=True)
    assert list(ends) == [RECORD * (n + 1) for n in range(ROUNDS * len(places))], ends
    for place in places:
        assert (place / lock.__name__).read_bytes() == b"".join(records)


def read_beside_a_waiter(here, there):
    holder = opened(there)
    fcntl.flock(holder, fcntl.LOCK_EX)
    waiter = os.open(here, os.O_WRONLY)
    waiting = background(fcntl.flock, waiter, fcntl.LOCK_EX)

    def rewrite(data):
        os.pwrite(holder, data, 0)
        os.ftruncate(holder, len(data))
        return data

    for size in (5, 9000, 100, 100, 5000):
        expected = rewrite(os.urandom(size))
        reader = os.open(here, os.O_RDONLY)
        assert os.pread(reader, 10_000, 0) == expected
        expected = rewrite(os.urandom(size))
        assert os.pread(reader, 10_000, 0) == expected
        os.close(reader)
    assert not waiting.done()
    os.close(holder)
    waiting.result()
    assert is_locked(there)
    os.close(waiter)


def remove_together(places):
    def remove(place, neighbour):
        for number in range(ROUNDS):
            name = f"{place.name}.{number}"
            (neighbour / name).touch()
            (place / name).unlink()

    before = sorted(os.listdir(places[0]))
    for job in [background(remove, place, places[n - 1]) for n, place in enumerate(places)]:
        job.result()
    for place in places:
        assert sorted(os.listdir(place)) == before


def contending_mounts_stay_coherent():
    places = [mount(name) for name in "abc"]
    for lock in (fcntl.flock, fcntl.lockf):
        (places[0] / lock.__name__).touch()
        append_under_locks(places, lock)
    read_beside_a_waiter(places[0] / "read", places[1] / "read")
    remove_together(places)


run(globals())
