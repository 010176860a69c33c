"""The AWS CLI, rclone and DuckDB."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from harness import REGION, Bucket, Gateway, Key, run, send

Program = Callable[..., bytes]


@pytest.fixture
def aws(gateway: Gateway, key: Key) -> Program:
    return lambda *arguments, stdin=b"": run("aws", *arguments, stdin=stdin, env=gateway.environment(key))


@pytest.fixture
def rclone(gateway: Gateway, key: Key) -> Program:
    remote = {
        "RCLONE_CONFIG_S3_TYPE": "s3",
        "RCLONE_CONFIG_S3_PROVIDER": "Other",
        "RCLONE_CONFIG_S3_ENDPOINT": gateway.url,
        "RCLONE_CONFIG_S3_ACCESS_KEY_ID": key.access_key,
        "RCLONE_CONFIG_S3_SECRET_ACCESS_KEY": key.secret_key,
    }
    flags = ["--retries", "1", "--low-level-retries", "1", "--s3-upload-cutoff", "10M", "--s3-copy-cutoff", "10M"]
    return lambda *arguments: run("rclone", *flags, *arguments, env=remote)


def test_the_aws_cli_syncs_copies_and_removes_a_tree(aws: Program, bucket: Bucket, tree: Path, tmp_path: Path) -> None:
    aws("s3", "sync", tree, bucket.uri("tree"))
    # It merges the listing with the local names, so a wrong order would make it upload or delete again.
    assert aws("s3", "sync", "--delete", "--page-size", "3", tree, bucket.uri("tree")) == b""
    aws("s3", "mv", "--recursive", bucket.uri("tree"), bucket.uri("moved"))
    assert aws("s3", "ls", bucket.uri()).split() == [b"PRE", b"moved/"]
    aws("s3", "cp", "--recursive", bucket.uri("moved"), tmp_path / "fetched")
    run("diff", "-r", tree, tmp_path / "fetched")
    aws("s3", "rb", "--force", bucket.uri())
    assert bucket.name.encode() not in aws("s3", "ls").split()


def test_the_aws_cli_streams_and_presigns(aws: Program, bucket: Bucket) -> None:
    aws("s3", "cp", "-", bucket.uri("object"), stdin=b"streamed")
    head = aws("s3api", "head-object", "--bucket", bucket.name, "--key", "object", "--checksum-mode", "ENABLED")
    assert "ChecksumCRC64NVME" in json.loads(head)
    assert send("GET", aws("s3", "presign", bucket.uri("object")).decode().strip()) == (200, b"streamed")


def test_rclone_syncs_checks_moves_and_purges_a_tree(
    rclone: Program, bucket: Bucket, tree: Path, tmp_path: Path
) -> None:
    remote = f"s3:{bucket.name}"
    rclone("sync", tree, f"{remote}/tree")
    (tree / "a+b").unlink()
    (tree / "many/1").write_text("changed")
    rclone("sync", tree, f"{remote}/tree")
    rclone("move", f"{remote}/tree", f"{remote}/moved")
    for listing in (["--s3-list-version", "1"], ["--s3-list-version", "2", "--fast-list"]):
        rclone("check", "--s3-list-chunk", "3", *listing, tree, f"{remote}/moved")
    rclone("copy", f"{remote}/moved", tmp_path / "fetched")
    run("diff", "-r", tree, tmp_path / "fetched")
    # rclone keeps the modification time in user metadata.
    assert (tmp_path / "fetched/a.b/c").stat().st_mtime_ns == (tree / "a.b/c").stat().st_mtime_ns
    rclone("purge", remote)
    assert f"{bucket.name}/".encode() not in rclone("lsf", "s3:").split()


def test_duckdb_writes_and_reads_parquet(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    def query(sql: str) -> list[int]:
        secret = f"""
            CREATE SECRET (TYPE s3, KEY_ID '{key.access_key}', SECRET '{key.secret_key}', REGION '{REGION}',
                ENDPOINT '{gateway.url.removeprefix("http://")}', URL_STYLE 'path', USE_SSL false)
        """
        output = run("duckdb", "-csv", "-noheader", "-c", f"LOAD httpfs; {secret}; {sql}")
        return [int(value) for value in output.splitlines()[-1].split(b",")]

    rows = 500_000
    table = f"(SELECT range AS id, range % 4 AS part, md5(range::text) AS text FROM range({rows}))"
    assert query(f"""
        COPY {table} TO '{bucket.uri("whole.parquet")}';
        COPY {table} TO '{bucket.uri("table")}' (FORMAT parquet, PARTITION_BY (part));
        SELECT count(*), sum(id) FROM '{bucket.uri("whole.parquet")}' WHERE text = md5(id::text)
    """) == [rows, sum(range(rows))]
    found = query(f"SELECT count(*), sum(id) FROM '{bucket.uri('table/*/*.parquet')}' WHERE part = 1")
    assert found == [rows // 4, sum(range(1, rows, 4))]
