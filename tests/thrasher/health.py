"""Checks that `quarry status` never says "ok" while data is unreadable. It is asked like worker.py."""

import json
import os
import subprocess
import sys
import threading
import time

from interfaces import Python
from model import ADMIN
from script import command_line, log

# The seconds that the cluster has to notice an outage, and that a client has to notice its end.
DETECTION = 10
RECOVERY = 6


class Watch:
    def __init__(self):
        self.last_read = time.monotonic()
        self.verdicts = 0

    def read(self):
        """Keeps reading a file in each shard."""
        library = Python(ADMIN)
        while True:
            try:
                for shard in library.list("/canaries"):
                    assert library.read(f"/canaries/{shard}/file") == b"canary" * 20_000
                self.last_read = time.monotonic()
            except OSError as error:
                log(f"unreadable: {error}")
            time.sleep(0.5)

    def judge(self):
        command = command_line(ADMIN, "status", "--json")
        while True:
            time.sleep(0.5)
            last_read = self.last_read
            if time.monotonic() < last_read + DETECTION:
                continue
            status = json.loads(subprocess.run(command, capture_output=True, check=False).stdout or "{}")
            log(f"unreadable for {time.monotonic() - last_read:.0f} s, and the verdict is {status.get('severity')}")
            self.verdicts += 1
            if status.get("healthy") or status.get("severity") in ("ok", "notice"):
                time.sleep(RECOVERY)
                assert self.last_read != last_read, f"data is unreadable, but the cluster is healthy: {status}"


def fail(failure):
    threading.__excepthook__(failure)
    os._exit(1)


def main():
    threading.excepthook = fail
    watch = Watch()
    for task in (watch.read, watch.judge):
        threading.Thread(target=task, daemon=True).start()
    for request in sys.stdin:
        print(f"{watch.verdicts} verdicts while data was unreadable" if request == "verify\n" else "", flush=True)


if __name__ == "__main__":
    main()
