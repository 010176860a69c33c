"""Polars and delta-rs."""

import multiprocessing
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from threading import Barrier

import polars as pl
import pytest
from deltalake import CommitProperties, DeltaTable, write_deltalake
from deltalake.exceptions import CommitFailedError
from harness import DEADLINE, Bucket, Gateway, Key

COMMITS = 12


@pytest.fixture
def options(gateway: Gateway, key: Key) -> dict[str, str]:
    return gateway.environment(key)


def test_polars_writes_and_scans_parquet(bucket: Bucket, options: dict[str, str]) -> None:
    frame = pl.select(id=pl.int_range(1_000_000)).with_columns(noise=pl.col("id").hash())
    for part in range(2):
        frame.lazy().sink_parquet(bucket.uri(f"table/part={part}/data.parquet"), storage_options=options)
    assert pl.read_parquet(bucket.uri("table/part=0/data.parquet"), storage_options=options).equals(frame)
    scan = pl.scan_parquet(bucket.uri("table/**/*.parquet"), storage_options=options, hive_partitioning=True)
    found = scan.filter(pl.col("id") == 777_777).select("part", "noise").sort("part").collect()
    assert found.rows() == [(part, frame["noise"][777_777]) for part in range(2)]


def append(uri: str, options: dict[str, str], writer: int, together: Barrier) -> None:
    for commit in range(COMMITS):
        table = DeltaTable(uri, storage_options=options)
        # Both writers now have the same version, so both try to create the same log entry.
        together.wait(DEADLINE)
        rows = pl.DataFrame({"writer": [writer], "commit": [commit]})
        write_deltalake(table, rows, mode="append", commit_properties=CommitProperties(max_commit_retries=100))
        together.wait(DEADLINE)


def test_two_competing_delta_writers_lose_no_commit(
    bucket: Bucket, key: Key, options: dict[str, str], start_gateway: Callable[..., Gateway]
) -> None:
    uri = bucket.uri("table")
    write_deltalake(uri, pl.DataFrame({"writer": [-1], "commit": [0]}), storage_options=options)
    spawn = multiprocessing.get_context("spawn")
    with spawn.Manager() as manager, ProcessPoolExecutor(2, spawn) as pool:
        together = manager.Barrier(2)
        endpoints = enumerate([options, start_gateway().environment(key)])
        for writer in [pool.submit(append, uri, endpoint, number, together) for number, endpoint in endpoints]:
            writer.result()

    expected = [(-1, 0), *((writer, commit) for writer in range(2) for commit in range(COMMITS))]
    table = DeltaTable(uri, storage_options=options)
    assert table.version() == 2 * COMMITS
    assert sorted(pl.read_delta(uri, storage_options=options).rows()) == expected

    table.optimize.compact()
    table.create_checkpoint()
    assert len(table.vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False)) == len(expected)
    assert sorted(pl.read_delta(uri, storage_options=options).rows()) == expected


def test_a_conflicting_delta_commit_fails(bucket: Bucket, options: dict[str, str]) -> None:
    uri = bucket.uri("table")
    write_deltalake(uri, pl.DataFrame({"value": [0]}), storage_options=options)
    first, second = (DeltaTable(uri, storage_options=options) for _ in range(2))
    first.update({"value": "value + 1"})
    with pytest.raises(CommitFailedError):
        second.update({"value": "value + 10"})
    assert pl.read_delta(uri, storage_options=options).rows() == [(1,)]
