"""No move or link makes a file public, or lets it expire early. The cluster has three shards."""

import json
import subprocess
import time
from collections.abc import Callable

import pytest
from harness import Bucket, Gateway, quarry, refused, wait_until
from test_lifecycle import PAST, set_rules
from test_rights import readable


@pytest.fixture(scope="module")
def users(key, tmp_path_factory: pytest.TempPathFactory):
    """The flags for running a command as the owner of the buckets, and as another user."""
    files = tmp_path_factory.mktemp("users")
    quarry("user", "renew", "anna", "--out", files / "anna.toml")
    quarry("user", "add", "mover", "--out", files / "mover.toml")
    return ("--cluster", files / "anna.toml"), ("--cluster", files / "mover.toml")


def share(bucket: Bucket, shard: int = 0) -> None:
    """Creates directories that every user may change, and a private one among them."""
    quarry("chmod", "777", bucket.path())
    quarry("mkdir", "-m", "777", "--shard", str(shard), bucket.path("to"))
    quarry("mkdir", "-m", "777", bucket.path("from"), bucket.path("from/tree"))
    bucket.put("from/tree/open")
    bucket.put("from/tree/closed/file")
    quarry("chmod", "700", bucket.path("from/tree/closed"))


@pytest.mark.parametrize("shard", [0, 1])
def test_a_move_publishes_only_what_its_user_can_read(shard: int, bucket: Bucket, gateway: Gateway, users) -> None:
    (owner, mover), path, anonymous = users, bucket.path, gateway.anonymous()
    share(bucket, shard)
    for name in ("secret", "granted", "own", "swapped", "deleted", "tree/secret"):
        bucket.put(f"from/{name}", ACL="private")
    bucket.put("to/swapped")
    bucket.delete_object(Key="from/deleted")
    quarry("acl", "set", "user:mover:r", path("from/granted"))
    bucket.publish("s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:ListBucket", keys="to/*")

    quarry(*mover, "mv", path("from/secret"), path("from/granted"), path("from/tree"), path("to"))
    quarry(*mover, "mv", "--exchange", path("to/swapped"), path("from/swapped"))
    quarry(*mover, "undelete", path("from/deleted"), "--to", path("to"))
    quarry(*owner, "mv", path("from/own"), path("to"))
    bucket.put("to/tree/later", ACL="private")
    # Shutting the mover out publishes nothing more.
    quarry("chown", "anna", path("to"))
    quarry("chmod", "700", path("to"))
    assert readable(anonymous, bucket) == {"to/granted", "to/own", "to/tree/open", "to/tree/later"}

    guest = Bucket(anonymous, bucket.name)
    for call in (
        lambda: guest.put("to/tree/closed/file"),
        lambda: guest.put("to/tree/closed/new/file"),
        lambda: guest.delete_object(Key="to/tree/closed/file"),
        lambda: guest.copy_object(Key="to/copy", CopySource=f"{bucket.name}/to/secret"),
        lambda: guest.keys(Prefix="to/"),
        lambda: guest.keys(Prefix="to/", StartAfter="to/tree/closed/a"),
        lambda: guest.keys(Prefix="to/tree/closed/", Delimiter="/"),
    ):
        with refused("AccessDenied"):
            call()
    guest.delete_object(Key="to/tree/open")
    assert guest.keys(Prefix="to/tree/", Delimiter="/") == ["to/tree/later", "to/tree/secret"]


def doctor() -> str:
    return subprocess.run(["quarry", "doctor"], capture_output=True, text=True, check=False).stdout


def test_hard_links_are_protected_and_publish_nothing_otherwise(bucket: Bucket, gateway: Gateway, users) -> None:
    share(bucket, 1)
    bucket.publish("s3:GetObject", keys="to/*.link")

    def link(mode: str) -> bool:
        bucket.put(f"to/{mode}")
        quarry("chmod", mode, file := bucket.path(f"to/{mode}"))
        result = subprocess.run(["quarry", *users[1], "ln", file, f"{file}.link"], capture_output=True, check=False)
        assert result.returncode == 0 or b"hard links are protected" in result.stderr
        return result.returncode == 0

    assert [mode for mode in ("600", "644", "622", "666", "4666", "2676", "2666") if link(mode)] == ["666", "2666"]
    quarry("cluster", "protected-hardlinks", "off")
    try:
        assert "quarry cluster protected-hardlinks on" in doctor()
        wait_until("the setting to reach the shard", lambda: link("600"))
    finally:
        quarry("cluster", "protected-hardlinks", "on")
    assert readable(gateway.anonymous(), bucket) == {"to/666.link", "to/2666.link"}


def test_age_counts_from_the_arrival_at_the_key(
    bucket: Bucket, start_gateway: Callable[..., Gateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    path, day = bucket.path, 2
    share(bucket, 1)
    for name in ("from/moved", "to/renamed", "to/linked", "to/x-edited", "to/x-undeleted", "to/x-old"):
        bucket.put(name)
    bucket.delete_object(Key="to/x-undeleted")
    monkeypatch.setenv("QUARRY_TEST_DAY_SECONDS", str(day))
    start_gateway()
    time.sleep(day)

    arrival = time.time()
    for old, new in (("from/moved", "to/x-moved"), ("from/tree", "to/x-tree"), ("to/renamed", "to/x-renamed")):
        quarry("mv", path(old), path(new))
    quarry("ln", path("to/linked"), path("to/x-linked"))
    quarry("undelete", path("to/x-undeleted"))
    quarry("truncate", "-s", "1", path("to/x-edited"))
    quarry("touch", "-d", "2001-01-01", path("to/x-edited"))
    arrived = set(bucket.keys(Prefix="to/x-")) - {"to/x-old"}
    set_rules(bucket, {"Prefix": "to/x-", "Expiration": {"Days": 1}})

    def have_expired() -> bool:
        left = set(bucket.keys(Prefix="to/x-"))
        assert arrived <= left or time.time() >= arrival + day
        return not arrived & left

    wait_until("the files to expire", have_expired)
    assert bucket.get("to/linked") == b"data"


def test_a_rule_skips_and_reports_what_the_mover_may_not_delete(
    bucket: Bucket, start_gateway: Callable[..., Gateway], users, capfd: pytest.CaptureFixture
) -> None:
    share(bucket)
    quarry(*users[1], "mv", bucket.path("from/tree"), bucket.path("to"))
    quarry(*users[1], "mkdir", "-m", "700", bucket.path("to/unlisted"))
    set_rules(bucket, {"Prefix": "to/", "Expiration": PAST})
    start_gateway()
    log = []

    def is_reported() -> bool:
        log.append(capfd.readouterr().err)
        return 'skipped=2 first="to/unlisted/"' in "".join(log)

    wait_until("the warning", is_reported)
    assert bucket.keys(Prefix="to/tree/") == ["to/tree/closed/file"]


def test_stat_and_doctor_show_the_settings(bucket: Bucket) -> None:
    def shown(name: str) -> list[str]:
        [attributes] = json.loads(quarry("stat", "--json", bucket.path(name)))
        return attributes.get("s3_public", []) + attributes.get("s3_expiry", [])

    bucket.put("plain")
    bucket.put("marked", ACL="public-read")
    bucket.put("tmp/file")
    assert shown("") == []
    bucket.publish("s3:GetObject", keys="tmp/*")
    set_rules(bucket, {"Prefix": "tmp/", "Expiration": {"Days": 7000}})
    rule = 'lifecycle rule: prefix "tmp/", after 7000 days'
    assert (shown(""), shown("plain"), shown("marked")) == (["bucket policy", rule], [], ["ACL public-read"])
    assert shown("tmp/file") == [f'policy of the bucket "{bucket.name}"', rule]
    assert f"Expires: by S3 {rule}".encode() in quarry("stat", bucket.path())
    wait_until("doctor to list the bucket", lambda: f"{bucket.path()} is public by its policy" in doctor())
