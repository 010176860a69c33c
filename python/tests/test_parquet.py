"""pandas, pyarrow, Dask and DuckDB read and write Parquet."""

import dask.dataframe
import duckdb
import pandas
import pyarrow
import pyarrow.dataset
import pyarrow.fs
import pyarrow.parquet
import pytest
from quarry import QuarryFileSystem

ROWS = 60_000


@pytest.fixture
def frame() -> pandas.DataFrame:
    numbers = pandas.Series(range(ROWS))
    return pandas.DataFrame({"n": numbers, "text": "row " + numbers.astype(str), "part": numbers % 3})


def test_pandas(root: str, frame: pandas.DataFrame) -> None:
    url, options = f"quarry://{root}/new/t.parquet", {"timeout": "2m"}
    frame.to_parquet(url, storage_options=options, row_group_size=10_000)
    pandas.testing.assert_frame_equal(pandas.read_parquet(url), frame)
    assert pandas.read_parquet(url, columns=["n"], storage_options=options).n.sum() == frame.n.sum()
    frame.head().to_csv(f"quarry://{root}/t.csv.gz", index=False)
    pandas.testing.assert_frame_equal(pandas.read_csv(f"quarry://{root}/t.csv.gz"), frame.head())


def test_pyarrow(fs: QuarryFileSystem, root: str, frame: pandas.DataFrame) -> None:
    table = pyarrow.Table.from_pandas(frame)
    pyarrow.parquet.write_table(table, f"{root}/t.parquet", filesystem=fs)
    assert pyarrow.parquet.read_table(f"{root}/t.parquet", filesystem=fs) == table
    with fs.transaction:
        pyarrow.dataset.write_dataset(
            table, f"{root}/set", format="parquet", partitioning=["part"], partitioning_flavor="hive", filesystem=fs
        )
        assert not fs.exists(f"{root}/set")
    dataset = pyarrow.dataset.dataset(f"{root}/set", partitioning="hive", filesystem=fs)
    assert dataset.to_table(filter=pyarrow.dataset.field("part") == 1)["n"].to_pylist() == list(range(1, ROWS, 3))


def write_and_sum_with_dask(url: str, frame: pandas.DataFrame, scheduler: str) -> int:
    with dask.config.set(scheduler=scheduler, num_workers=2):
        dask.dataframe.from_pandas(frame, npartitions=3).to_parquet(url, overwrite=True)
        return dask.dataframe.read_parquet(url).n.sum().compute()


def test_dask(root: str, frame: pandas.DataFrame) -> None:
    assert write_and_sum_with_dask(f"quarry://{root}/set", frame, "threads") == frame.n.sum()
    # Dask must notice that the files have changed.
    assert write_and_sum_with_dask(f"quarry://{root}/set", frame.head(9), "threads") == 36


def test_long_dask_with_worker_processes(root: str, frame: pandas.DataFrame) -> None:
    assert write_and_sum_with_dask(f"quarry://{root}/set", frame, "processes") == frame.n.sum()


def test_duckdb(fs: QuarryFileSystem, root: str, frame: pandas.DataFrame) -> None:
    config = {"autoinstall_known_extensions": False, "autoload_known_extensions": False, "threads": 4}
    with duckdb.connect(config=config) as database:
        database.register_filesystem(fs)
        database.register("frame", frame)
        url = f"quarry://{root}"
        for limit in [ROWS, 10]:
            database.sql(f"COPY (FROM frame WHERE n < {limit}) TO '{url}/t.parquet' (ROW_GROUP_SIZE 10000)")
            assert database.sql(f"SELECT sum(n) FROM '{url}/t.parquet'").fetchall() == [(sum(range(limit)),)]
        database.sql(f"COPY frame TO '{url}/set' (FORMAT parquet, PARTITION_BY (part))")
        query = f"SELECT count(DISTINCT text) FROM read_parquet('{url}/set/*/*.parquet')"
        assert database.sql(query).fetchall() == [(ROWS,)]
    assert fs.ls(root) == [f"{root}/set", f"{root}/t.parquet"]
