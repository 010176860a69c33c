"""Does what its standard input says, a line each, and answers with a line: a value, or the errno."""

import fcntl
import os
import signal
import sqlite3
import struct
import sys

SH, EX, UN, NB = fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN, fcntl.LOCK_NB
TYPES = {SH: fcntl.F_RDLCK, EX: fcntl.F_WRLCK, UN: fcntl.F_UNLCK}
NAMES = {fcntl.F_RDLCK: "shared", fcntl.F_WRLCK: "exclusive", fcntl.F_UNLCK: "none"}
FLOCK = "hhqqiq"


def opened(name, flags=os.O_RDWR | os.O_CREAT):
    return os.open(name, flags, 0o644)


def asked(fd, command, mode, start, length):
    wanted = struct.pack(FLOCK, TYPES[mode], os.SEEK_SET, start, length, 0, 0)
    return struct.unpack(FLOCK, fcntl.fcntl(fd, command, wanted))


def setlk(fd, mode, start, length, waits=False):
    asked(fd, fcntl.F_SETLKW if waits else fcntl.F_SETLK, mode, start, length)


def ofd(fd, mode, start, length):
    asked(fd, fcntl.F_OFD_SETLK, mode, start, length)


def getlk(fd, mode, start, length):
    kind, _, start, length, _, _ = asked(fd, fcntl.F_GETLK, mode, start, length)
    return (NAMES[kind], start, length) if kind != fcntl.F_UNLCK else "none"


def holder(fd):
    return asked(fd, fcntl.F_GETLK, EX, 0, 0)[4]


def interrupted(call):
    """A call during which a signal comes that is handled."""

    def handle(*_):
        raise InterruptedError(4, "a signal came")

    signal.signal(signal.SIGALRM, handle)
    signal.setitimer(signal.ITIMER_REAL, 0.5)
    call()


def forked():
    """A process that has everything open that this one has, and does nothing."""
    child = os.fork()
    if child == 0:
        signal.pause()
        os._exit(0)
    return child


def ended(child):
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)


def counted(name, rounds, whole):
    """Counts in a file so many times; what it wrote."""
    fd = opened(name)
    numbers = []
    for _ in range(rounds):
        fcntl.flock(fd, EX) if whole else setlk(fd, EX, 0, 0, True)
        number = int(os.pread(fd, 20, 0) or 0) + 1
        os.pwrite(fd, b"%d" % number, 0)
        fcntl.flock(fd, UN) if whole else setlk(fd, UN, 0, 0)
        numbers.append(number)
    os.close(fd)
    return numbers


def inserted(name, writer, rows):
    db = sqlite3.connect(name, timeout=120, isolation_level=None)
    for number in range(rows):
        db.execute("begin immediate")
        (before,) = db.execute("select count(*) from t").fetchone()
        db.execute("insert into t values (?, ?, ?)", (writer, number, before))
        db.execute("commit")
    db.close()


def queried(name, query):
    db = sqlite3.connect(name, timeout=120, isolation_level=None)
    rows = db.execute(query).fetchall()
    db.close()
    return rows


for line in sys.stdin:
    try:
        try:
            answer = eval(line)
        except SyntaxError:
            answer = exec(line)
    except OSError as error:
        answer = f"errno {error.errno}"
    except Exception as error:
        answer = f"failed: {error!r}"
    print(answer, flush=True)
