"""Threads, signals, fork and pickling."""

import multiprocessing
import os
import pathlib
import pickle
import random
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from quarry import QuarryFileSystem

DEADLINE = 120


def in_children(work: Callable[[int], None], count: int) -> None:
    children = [multiprocessing.get_context("fork").Process(target=work, args=(n,)) for n in range(count)]
    for child in children:
        child.start()
    for child in children:
        child.join(DEADLINE)
        child.kill()
    assert [child.exitcode for child in children] == [0] * count


def test_parent_and_children_work_after_fork(fs: QuarryFileSystem, root: str) -> None:
    data = random.randbytes(2 << 20)
    fs.pipe(f"{root}/f", data)
    reader, writer = fs.open(f"{root}/f"), fs.open(f"{root}/unfinished", "wb")
    assert reader.read(10) == data[:10]
    writer.write(data)
    fs.pipe(f"{root}/f", b"replaced")

    def child(number: int) -> None:
        assert reader.read() == data[10:]
        fs.pipe(f"{root}/child-{number}", data[number:100_000])
        with pytest.raises(ValueError, match="parent"):
            writer.close()

    in_children(child, 2)
    assert not fs.exists(f"{root}/unfinished")
    writer.write(b"end")
    writer.close()
    assert reader.read() == data[10:]
    assert fs.cat(f"{root}/unfinished") == data + b"end"
    assert [fs.cat(f"{root}/child-{n}") for n in range(2)] == [data[n:100_000] for n in range(2)]


def test_a_child_cannot_lose_changes_in_its_parents_transaction(fs: QuarryFileSystem, root: str) -> None:
    def child(_: int) -> None:
        with pytest.raises(ValueError, match="parent"):
            fs.pipe(f"{root}/child", b"x")
        fs.transaction.complete(commit=False)

    with fs.transaction:
        fs.write_text(f"{root}/parent", "x")
        in_children(child, 1)
    assert fs.ls(root) == [f"{root}/parent"]


def test_pickles_work_in_a_new_process_and_hold_no_key(root: str) -> None:
    fs = QuarryFileSystem(os.environ["QUARRY_CLUSTER"], timeout="2m")
    fs.pipe(f"{root}/f", b"0123456789")
    with fs.open(f"{root}/f") as file:
        file.seek(4)
        pickled = pickle.dumps((fs, file))
        assert b"PRIVATE KEY" not in pickled
        fs.pipe(f"{root}/f", b"new")
        program = f"import pickle, sys; fs, f = pickle.load(sys.stdin.buffer); print(f.read(), fs.cat('{root}/f'))"
        environment = {key: value for key, value in os.environ.items() if key != "QUARRY_CLUSTER"}
        output = subprocess.check_output(
            [sys.executable, "-P", "-c", program], input=pickled, env=environment, timeout=DEADLINE
        )
    assert output == b"b'456789' b'new'\n"
    with fs.open(f"{root}/g", "wb") as file, pytest.raises(TypeError, match="writing"):
        pickle.dumps(file)


def test_threads_share_a_file_system(fs: QuarryFileSystem, root: str) -> None:
    def round_trip(number: int) -> bool:
        data = random.randbytes(number * 5000)
        fs.pipe(f"{root}/d/{number}", data)
        return fs.cat(f"{root}/d/{number}") == data

    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(round_trip, range(24)))


def test_a_waiting_call_releases_the_gil_and_handles_signals(tmp_path) -> None:
    """The metaserver is a socket that never answers. A thread sees the call's first packet, and then signals it."""

    class Interrupted(Exception):
        pass

    def interrupt(*_: object) -> None:
        raise Interrupted

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        silent.settimeout(DEADLINE)
        text = pathlib.Path(os.environ["QUARRY_CLUSTER"]).read_text()
        head, table, rest = text.partition("[[metaservers]]")
        server = re.search(r"id = \d+", rest)[0]
        client_file = tmp_path / "client.toml"
        client_file.touch(0o600)
        client_file.write_text(f'{head}{table}\n{server}\naddress = "127.0.0.1:{silent.getsockname()[1]}"\n')

        def signal_after_first_packet() -> None:
            silent.recv(1)
            os.kill(os.getpid(), signal.SIGUSR1)

        previous = signal.signal(signal.SIGUSR1, interrupt)
        thread = threading.Thread(target=signal_after_first_packet)
        thread.start()
        try:
            # With the GIL held or signals ignored, the call would end in a ConnectionError first.
            with pytest.raises(Interrupted) as caught:
                QuarryFileSystem(client_file, timeout=DEADLINE).ls("/")
            assert caught.value.__context__ is None
        finally:
            thread.join()
            signal.signal(signal.SIGUSR1, previous)
        with pytest.raises(ConnectionError):
            QuarryFileSystem(client_file, timeout=0.1).exists("/")
