"""What programs on several machines may rely on."""

import contextlib
import fcntl
import mmap
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from pathlib import Path

from rig import (
    background,
    cleanup,
    gets_eio,
    is_locked,
    kill,
    mount,
    opened,
    quarry,
    run,
    until,
    worker,
)


def is_missing(call, *arguments):
    try:
        call(*arguments)
    except FileNotFoundError:
        return True
    return False


def a_write_never_follows_a_stale_name():
    quarry("user", "add", "ann", "--out", "ann.toml")
    there, late = mount("there", "subdir=/home/ann"), mount("late", "subdir=/home/ann,ttl=60")
    os.environ["QUARRY_CLUSTER"] = os.path.abspath("ann.toml")
    here = mount("here", "subdir=/home/ann")

    def churn(directory, stop):
        while not stop.is_set():
            (directory / "other").mkdir()
            (directory / "other").rmdir()

    def prepare(name, place=here):
        (place / name).mkdir()
        (place / name / "last").write_text("old")
        for _ in range(6):
            assert (place / name / "last").exists() and not (place / name / "kept").exists()
        return place / name, lambda: (there / name / "last").rename(there / name / "kept")

    for number in range(20):
        directory, rename = prepare(str(number))
        cleanup.callback((stop := threading.Event()).set)
        churning = background(churn, directory, stop)
        rename()
        (directory / "last").write_text("new")
        stop.set()
        churning.result()

    directory, rename = prepare("ttl", late)
    rename()
    (directory / "last").write_text("new")

    directory, rename = prepare("frozen")
    os.kill(pid := worker(here), signal.SIGSTOP)
    rename()
    threading.Timer(0.2, os.kill, [pid, signal.SIGCONT]).start()
    (directory / "last").write_text("new")

    for directory in there.iterdir():
        assert [(directory / name).read_text() for name in ("kept", "last")] == ["old", "new"], directory


def a_removed_tree_takes_no_data():
    here = mount("here")
    (here / "job/run").mkdir(parents=True)
    os.chdir(here / "job/run")
    for path in (Path("old"), here / "outside"):
        path.write_text("kept")
    quarry("rm", "-r", "/job")
    assert is_missing(os.mkdir, "new") and is_missing(open, "new", "w") and is_missing(open, "old", "w")
    assert is_missing(os.rename, here / "outside", "old")


def a_name_never_arrives_before_its_data():
    there, data = mount("there"), os.urandom(5000)
    for options in ("defaults", "writeback", "strict"):
        (here := mount(options, options) / options).mkdir()
        for number, (give_name, old, name) in enumerate([(os.rename, "dir/file", ""), (os.link, "dir/file", ""), (os.rename, "dir", "file")]):
            for is_mapped in (False, True):
                (top := here / f"{number}-{is_mapped}").joinpath("dir").mkdir(parents=True)
                file = opened(top / "dir/file")
                if is_mapped:
                    os.ftruncate(file, len(data))
                    (mapping := mmap.mmap(file, 0))[:] = data
                    cleanup.enter_context(mapping)
                else:
                    os.write(file, data)
                give_name(top / old, top / "new")
                assert (there / options / top.name / "new" / name).read_bytes() == data, top

    (here / "good").write_text("good")
    pid = worker(here.parent)
    os.write(opened(here / "lost"), data)
    kill(pid)
    is_refused = gets_eio(os.rename, here / "lost", here / "good")
    assert (here / "good").read_bytes() == (b"good" if is_refused else data)


def a_lock_is_free_once_its_file_is_closed():
    there = mount("there")
    for options in ("defaults", "strict"):
        here = mount(options, options)
        for _ in range(40):
            fcntl.flock(file := opened(here / "file"), fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.close(os.dup(file))
            assert is_locked(there / "file")
            os.close(file)
            assert not is_locked(there / "file")


def a_database_in_wal_mode_stays_on_one_machine():
    here, there = mount("here"), mount("there")

    def connect(place):
        return sqlite3.connect(place / "db", isolation_level=None)

    first = connect(here)
    first.executescript("pragma journal_mode = wal; pragma synchronous = off; create table rows (row)")
    insert = "import sqlite3, sys; sqlite3.connect(sys.argv[1], isolation_level=None).execute('insert into rows values (1)')"
    subprocess.run([sys.executable, "-c", insert, here / "db"], check=True)
    # SQLite would retry this lock for ten seconds.
    assert is_locked(there / "db-shm", lambda file, _: fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 128))
    log = Path(os.environ.get("QUARRY_TEST_LOGS", "."), "mount-there.log")
    until(lambda: "SQLite database in WAL mode" in log.read_text())
    first.execute("insert into rows values (2)")
    first.close()
    assert connect(there).execute("select sum(row) from rows").fetchone() == (3,)


def only_one_machine_writes_an_lmdb_environment():
    here, there = mount("here"), mount("there")

    def join(file, _=None):
        fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1)

    for data, table in (("data.mdb", "lock.mdb"), ("single", "single-lock")):
        opened(here / data)
        os.ftruncate(file := opened(here / table), 8192)
        join(file)
        assert is_locked(there / table, join)
        os.open(there / data, os.O_RDONLY)
        assert not is_locked(there / table, join)
        # A writer locks first, so beside that reader it shows itself only when it opens the data file.
        join(opened(there / table))
        with contextlib.suppress(BlockingIOError):
            opened(there / data)
            raise AssertionError("a second machine has opened the environment for writing")
        os.close(file)
        opened(there / data)
        assert is_locked(here / table, join)
    join(opened(here / "other-lock"))
    assert not is_locked(there / "other-lock", join)


def a_file_is_created_while_others_remove_it():
    def repeat(path):
        uses = [lambda: os.close(os.open(path, os.O_WRONLY)), lambda: path.chmod(0o600), lambda: os.truncate(path, 0)]
        for number in range(75):
            os.close(opened(path))
            is_missing(uses[number % len(uses)])
            path.unlink(missing_ok=True)

    # With a TTL, the kernel must retry every open for writing.
    for name, options in (("leased", ""), ("timed", "ttl=60")):
        places = [mount(f"{name}-{number}", options) for number in range(2)]
        for job in [background(repeat, place / name) for place in places * 2]:
            job.result()


def a_lost_race_for_a_name_shows_the_winners_change():
    def create(path):
        os.close(opened(path, os.O_EXCL))

    def repeat(place, change, exists):
        for path in (place / str(number) for number in range(120)):
            with contextlib.suppress(FileExistsError if exists else FileNotFoundError):
                change(path)
            assert os.path.lexists(path) == exists, (path, change)

    places = [mount("here"), mount("there")] * 2
    for step in ((os.mkdir, True), (os.rmdir, False), (create, True), (os.unlink, False)):
        for job in [background(repeat, place, *step) for place in places]:
            job.result()


def an_outage_keeps_no_killed_writer_and_no_old_page():
    quarry("dev", "--dir", "own", "--dataservers", "1", "--processes", "--no-dashboard", "--detach")
    cleanup.callback(quarry, "dev", "stop", "--dir", "own")
    os.environ["QUARRY_CLUSTER"] = os.path.abspath("own/client.toml")
    here = mount("here")
    (here / "read").write_text("cached")
    script = 'exec 3>"$0"; while :; do echo line; read -t 0.1; done >&3'
    writer = subprocess.Popen(["bash", "-c", script, here / "log"], stdin=subprocess.PIPE)
    until(lambda: (here / "log").exists() and (here / "log").stat().st_size)
    reader = os.open(here / "read", os.O_RDONLY)
    assert os.pread(reader, 4, 0) == b"cach"
    quarry("dev", "kill", "meta-1", "--dir", "own")
    time.sleep(0.3)
    writer.terminate()
    assert writer.wait(60) == -signal.SIGTERM
    # The mount cannot tell this from a partition, behind which the file changes.
    reading = background(os.pread, reader, 4, 0)
    time.sleep(0.3)
    assert not reading.done()


run(globals())
