"""s3cmd, mc, django-storages, the JavaScript SDK and Hadoop's S3A, each given only an endpoint and a key."""

import json
import sys
from pathlib import Path

from harness import MIB, Bucket, Client, Gateway, Key, contents, run, send

HERE, INSTALLED = Path(__file__).parent, Path(sys.prefix)


def test_s3cmd(gateway: Gateway, key: Key, s3: Client, tree: Path, tmp_path: Path) -> None:
    def s3cmd(*arguments: str | Path) -> bytes:
        host = gateway.url.removeprefix("http://")
        flags = (
            f"--no-ssl --host={host} --host-bucket={host} --access_key={key.access_key} --secret_key={key.secret_key}"
        )
        return run("s3cmd", *flags.split(), *arguments)

    bucket = Bucket(s3, "of-s3cmd")
    s3cmd("mb", bucket.uri())
    assert b"s3://of-s3cmd" in s3cmd("ls")
    s3cmd("sync", f"{tree}/", bucket.uri("tree/"))
    assert b"upload" not in s3cmd("sync", f"{tree}/", bucket.uri("tree/"))
    s3cmd("mv", "--recursive", bucket.uri("tree/"), bucket.uri("moved/"))
    s3cmd("sync", bucket.uri("moved/"), f"{tmp_path}/fetched/")
    run("diff", "-r", tree, tmp_path / "fetched")
    uri = bucket.uri("moved/many/3")
    for flag, status in (("--acl-public", 200), ("--acl-private", 403)):
        s3cmd("setacl", flag, uri)
        assert send("GET", f"{gateway.url}/{bucket.name}/moved/many/3")[0] == status
    assert send("GET", s3cmd("signurl", uri, "+600").decode().strip()) == (200, contents(3))
    s3cmd("expire", "--expiry-days=3", "--expiry-prefix=log/", bucket.uri())
    assert b"FULL_CONTROL" in s3cmd("info", uri)
    assert b"'3' day" in s3cmd("info", bucket.uri())
    s3cmd("rb", "--recursive", "--force", bucket.uri())
    assert b"s3://of-s3cmd" not in s3cmd("ls")


def test_mc(gateway: Gateway, key: Key, tree: Path, tmp_path: Path) -> None:
    def mc(*arguments: str | Path, stdin: bytes = b"") -> bytes:
        return run("mc", "--config-dir", tmp_path / "mc", *arguments, stdin=stdin)

    def statuses() -> list[int]:
        return [send("GET", f"{gateway.url}/of-mc{path}")[0] for path in ("/tree/empty", "?prefix=tree", "/piped", "")]

    mc("alias", "set", "q", gateway.url, key.access_key, key.secret_key)
    mc("mb", "q/of-mc")
    mc("mirror", tree, "q/of-mc/tree")
    mc("mirror", "q/of-mc/tree", tmp_path / "fetched")
    run("diff", "-r", tree, tmp_path / "fetched")
    mc("pipe", "q/of-mc/piped", stdin=b"piped")
    assert send("GET", json.loads(mc("share", "download", "--json", "q/of-mc/piped"))["share"]) == (200, b"piped")
    command = json.loads(mc("share", "upload", "--json", "q/of-mc/posted"))["share"]
    run(*command.replace("<FILE>", str(tree / "a.b/c")).split(), "--fail")
    assert mc("cat", "q/of-mc/posted") == contents(4096)
    for permission, path, expected in (
        ("download", "/tree", [200, 200, 403, 403]),
        ("none", "/tree", [403] * 4),
        ("download", "", [200] * 4),
        ("public", "", [200] * 4),
        ("none", "", [403] * 4),
    ):
        mc("anonymous", "set", permission, f"q/of-mc{path}")
        assert statuses() == expected, (permission, path)
    mc("ilm", "rule", "add", "--expire-days", "7", "--prefix", "tmp/", "q/of-mc")
    mc("ilm", "rule", "add", "--expire-days", "9", "--tags", "a=b", "q/of-mc")
    assert b"tmp/" in mc("ilm", "rule", "ls", "q/of-mc")
    assert b"of-mc" in mc("stat", "q/of-mc")
    mc("rb", "--force", "q/of-mc")
    assert b"of-mc" not in mc("ls", "q")


def test_django_storages(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    from django.conf import settings
    from django.core.files.base import ContentFile
    from storages.backends.s3 import S3Storage

    settings.configure()
    options = {"bucket_name": bucket.name, "endpoint_url": gateway.url, **vars(key)}
    media, static = S3Storage(**options), S3Storage(**options, default_acl="public-read", querystring_auth=False)
    for storage, data in ((media, contents(9 * MIB)), (static, b"body {}")):
        name = storage.save("a/résumé 1.css", ContentFile(data))
        assert send("GET", storage.url(name)) == (200, data)
        assert (storage.size(name), storage.open(name).read()) == (len(data), data)
        assert storage.listdir("a") == ([], ["résumé 1.css"])
        storage.delete(name)
        assert not storage.exists(name)
    assert "AWSAccessKeyId=" in media.url("a")


def test_the_javascript_sdk(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    environment = {**gateway.environment(key), "NODE_PATH": str(INSTALLED / "node_modules")}
    run("node", HERE / "sdk.mjs", bucket.name, env=environment)
    assert bucket.keys() == ["put"]


def test_s3a(bucket: Bucket, gateway: Gateway, key: Key, tree: Path, tmp_path: Path) -> None:
    def dfs(*arguments: str | Path) -> bytes:
        settings = {"endpoint": gateway.url, "access.key": key.access_key, "secret.key": key.secret_key}
        flags = [f"-Dfs.s3a.{name}={value}" for name, value in settings.items()] + [f"-Dhadoop.tmp.dir={tmp_path}"]
        environment = {"HADOOP_CLASSPATH": f"{INSTALLED}/s3a/*", "XDG_CACHE_HOME": str(INSTALLED.parents[1])}
        return run(HERE.parents[1] / "scripts/hadoop.sh", "dfs", *flags, *arguments, env=environment)

    root = f"s3a://{bucket.name}"
    (tree / "in-parts").write_bytes(contents(70 * MIB))
    dfs("-mkdir", "-p", f"{root}/a/b")
    dfs("-put", tree, f"{root}/a/b")
    dfs("-mv", f"{root}/a/b/tree", f"{root}/moved")
    dfs("-get", f"{root}/moved", tmp_path / "fetched")
    run("diff", "-r", tree, tmp_path / "fetched")
    dfs("-rm", "-r", f"{root}/moved", f"{root}/a")
    assert bucket.keys() == []
