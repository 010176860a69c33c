"""A bank in SQLite, for scripts/programs.sh: money goes from account to account and never gets more or less.

    bank.py run FILE MODE SECONDS LEDGER    three processes at once; what was committed stands in LEDGER, elsewhere
    bank.py check FILE LEDGER               after a crash or not: nothing that was committed is missing
"""

import multiprocessing
import random
import sqlite3
import sys
import time

ACCOUNTS, EACH, WORKERS = 100, 1000, 3

# The locks of a mount that was killed stay as long if the metaserver that led died with it (docs/reference/posix.md).
LOCKED_FOR = 90


def connect(path):
    database = sqlite3.connect(path, timeout=60, isolation_level=None)
    until = time.time() + LOCKED_FOR
    while True:
        try:
            # The first look at the file: it takes locks.
            database.execute("PRAGMA schema_version")
            database.execute("PRAGMA synchronous=FULL")
            return database
        except sqlite3.OperationalError as error:
            if "lock" not in str(error) or time.time() > until:
                raise
            time.sleep(1)


def work(path, worker, until, ledger):
    database = connect(path)
    choose = random.Random(worker)
    number = database.execute("SELECT coalesce(max(number), 0) FROM transfers WHERE worker = ?", (worker,)).fetchone()[0]
    with open(ledger, "a", buffering=1) as committed:
        while time.time() < until:
            number += 1
            source, target = choose.sample(range(ACCOUNTS), 2)
            amount = choose.randrange(1, 50)
            database.execute("BEGIN IMMEDIATE")
            database.execute("UPDATE accounts SET balance = balance - ? WHERE id = ?", (amount, source))
            database.execute("UPDATE accounts SET balance = balance + ? WHERE id = ?", (amount, target))
            database.execute("INSERT INTO transfers VALUES (?, ?, randomblob(500))", (worker, number))
            database.execute("COMMIT")
            committed.write(f"{worker} {number}\n")


def run(path, mode, seconds, ledger):
    database = connect(path)
    found = database.execute(f"PRAGMA journal_mode={mode}").fetchone()[0]
    assert found == mode.lower(), f"the journal is {found}, not {mode}"
    database.execute("CREATE TABLE IF NOT EXISTS accounts (id INTEGER PRIMARY KEY, balance INTEGER)")
    database.execute("CREATE TABLE IF NOT EXISTS transfers (worker, number, filling, PRIMARY KEY (worker, number))")
    rows = [(number, EACH) for number in range(ACCOUNTS)]
    database.execute("BEGIN")
    database.executemany("INSERT OR IGNORE INTO accounts VALUES (?, ?)", rows)
    database.execute("COMMIT")
    database.close()
    until = time.time() + float(seconds)
    workers = [multiprocessing.Process(target=work, args=(path, worker, until, ledger)) for worker in range(WORKERS)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    if any(worker.exitcode for worker in workers):
        sys.exit("bank: a worker failed")


def check(path, ledger):
    database = connect(path)
    found = database.execute("PRAGMA integrity_check").fetchall()
    assert found == [("ok",)], found
    total = database.execute("SELECT sum(balance), count(*) FROM accounts").fetchone()
    assert total == (ACCOUNTS * EACH, ACCOUNTS), total
    there = set(database.execute("SELECT worker, number FROM transfers"))
    with open(ledger) as lines:
        committed = {tuple(map(int, line.split())) for line in lines if line.endswith("\n")}
    assert committed, "nothing was committed"
    assert committed <= there, f"lost: {sorted(committed - there)[:5]}"
    # At most the one that was under way.
    assert len(there - committed) <= WORKERS, f"{len(there - committed)} that nobody was told of"
    print(f"{len(committed)} transfers")


if __name__ == "__main__":
    {"run": run, "check": check}[sys.argv[1]](*sys.argv[2:])
