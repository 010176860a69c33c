"""What everyday calls and jobs cost the metaserver, on each kind of mount. No time is measured.

A change that makes one cheaper lowers its row. Background work can only add to a count, so a row that is too high is
measured again.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path
from urllib.request import urlopen

from rig import mountpoint, quarry, run

FILES = 60
UID = 2001

# Each job runs as an ordinary user. Another client has made the directories `old`, with the files, and `new`.
JOBS = {
    "create": "for n in $all; do : >new/$n; done",
    "write": "for n in $all; do printf %5000s >new/$n; done",
    "stat": "cd old; stat $all",
    "read": "cd old; cat $all",
    "read twice": "cd old; cat $all $all",
    "rename": "for n in $all; do mv old/$n old/$n.new; done",
    "rename, 6 at once": "cd old; printf '%s\\n' $all | xargs -P 6 -I @ mv @ ../new/@",
    "chmod -R": "chmod -R o-r old",
    "rm -r": "rm -r old",
    "tar x": "tar -xf $source.tar",
    "rsync": "rsync -a $source/ new/",
}

MOUNTS = ("admin", "machine", "user", "write-back")

# The most requests, log entries and keys read per file, for each of MOUNTS.
LIMITS = {
    "create": [(1.2, 1.2, 32), (1.2, 1.2, 44), (1.3, 1.2, 33), (0.3, 0.2, 20)],
    "write": [(2.2, 2.2, 69), (2.2, 2.2, 81), (2.3, 2.2, 69), (0.3, 0.2, 32)],
    "stat": [(0.3, 0.2, 4), (0.3, 0.2, 4), (0.3, 0.2, 4), (0.3, 0.2, 4)],
    "read": [(1.3, 0.2, 8), (1.3, 0.2, 18), (2.3, 0.2, 11), (1.3, 0.2, 18)],
    "read twice": [(1.3, 0.2, 8), (1.3, 0.2, 18), (3.3, 0.2, 13), (1.3, 0.2, 18)],
    "rename": [(1.3, 1.2, 26), (1.3, 1.2, 51), (1.3, 1.2, 26), (0.3, 0.2, 49)],
    "rename, 6 at once": [(1.3, 1.2, 41), (1.3, 1.2, 66), (1.4, 1.2, 41), (0.4, 0.2, 53)],
    "chmod -R": [(1.3, 1.2, 10), (1.3, 1.2, 20), (1.3, 1.2, 10), (1.3, 1.2, 20)],
    "rm -r": [(1.3, 1.2, 29), (1.3, 1.2, 44), (1.4, 1.2, 29), (0.3, 0.2, 28)],
    "tar x": [(2.3, 2.2, 70), (2.3, 2.2, 97), (4.4, 4.3, 82), (0.3, 0.2, 24)],
    "rsync": [(6.3, 6.2, 110), (6.3, 6.2, 176), (7.3, 6.2, 113), (0.3, 0.2, 83)],
}

# The client's timers send these.
PERIODIC = re.compile(r'class="(control|wait)"')


def counters():
    text = urlopen("http://127.0.0.1:9410/metrics").read().decode()

    def total(name):
        lines = (line for line in text.splitlines() if line.startswith(name + "{") and not PERIODIC.search(line))
        return sum(float(line.rpartition(" ")[2]) for line in lines)

    names = ["metaserver_request_duration_seconds_count", "raft_last_index", "metaserver_keys_read_total"]
    return [total(f"quarry_{name}") for name in names]


def mounts():
    quarry("machine", "join", quarry("machine", "add", "lab", "/home"), "--out", "lab.toml")
    machine, admin = Path("lab.toml").absolute(), os.environ["QUARRY_CLUSTER"]
    sources = [(admin, "allow_other"), (machine, "allow_other"), (Path("anna.toml").absolute(), "rw")]
    for kind, (key, options) in zip(MOUNTS, [*sources, (machine, "allow_other,writeback=60")], strict=True):
        place = mountpoint(kind)
        quarry("mount", "--source", f"{key}:/home/anna", "-o", f"{options},noatime", place)
        yield kind, place


def measure(kind, place, name, script, source):
    quarry("mkdir", "-p", f"/home/anna/{name}/new")
    quarry("cp", "-r", "/source", f"/home/anna/{name}/old")
    quarry("chown", "-R", "anna:anna", f"/home/anna/{name}")
    variables = {"PATH": os.environ["PATH"], "source": source, "all": " ".join(map(str, range(FILES)))}
    # A user's own mount admits only the process that has made it.
    user = {} if kind == "user" else {"user": UID, "group": UID, "extra_groups": []}
    before = counters()
    command = ["sh", "-ec", f"({script}); sync ."]
    subprocess.run(command, cwd=place / name, env=variables, stdout=subprocess.DEVNULL, check=True, **user)
    return [round((after - start) / FILES, 2) for start, after in zip(before, counters())]


def no_everyday_call_costs_more_than_before():
    os.chmod(".", 0o755)
    source = Path("source").absolute()
    source.mkdir()
    for number in range(FILES):
        (source / str(number)).write_bytes(bytes([number]) * 5000)
    shutil.make_archive(str(source), "tar", ".", "source")
    quarry("user", "add", "anna", "--uid", str(UID), "--quota", "1G", "--out", "anna.toml")
    quarry("put", "-r", source, "/")
    risen = []
    for column, (kind, place) in enumerate(mounts()):
        for row, (job, script) in enumerate(JOBS.items()):
            limits, least = LIMITS[job][column], None
            for attempt in range(3):
                counts = measure(kind, place, f"{kind}-{row}-{attempt}", script, source)
                least = list(map(min, counts, least or counts))
                if all(count <= limit for count, limit in zip(least, limits, strict=True)):
                    break
            else:
                risen.append(f"{job} on the mount '{kind}': {least}, and not at most {limits}")
    assert not risen, "\n".join(risen)


run(globals())
