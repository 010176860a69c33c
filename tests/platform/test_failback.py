"""Fails over to a standby with neither shards nor an erasure pool, and back."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from harness import eventually, run
from sites import Site


def cluster(folder: Path, *flags: str) -> Iterator[Site]:
    run("quarry", "dev", "--detach", "--dir", folder, "--no-dashboard", *flags)
    yield Site(folder)
    run("quarry", "dev", "stop", "--dir", folder)


@pytest.fixture(scope="module")
def primary(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    yield from cluster(tmp_path_factory.mktemp("primary"), "--dataservers=4", "--shards=2")


@pytest.fixture(scope="module")
def standby(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    yield from cluster(tmp_path_factory.mktemp("standby"), "--dataservers=1")


def each(site: Site, commands: str) -> list[str]:
    return [site(*command.split()) for command in commands.split(";")]


@pytest.mark.parametrize("top", ["/incremental", "/full"])
def test_directories_keep_their_settings_and_snapshots(primary: Site, standby: Site, top: str) -> None:
    each(primary, f"pool create cold --erasure 2+2; mkdir -p {top}/late {top}/gone {top}/back; mkdir --shard 1 {top}/a")
    each(primary, f"policy set {top}/a redundancy=2+2 undelete=3d placement=spread; policy set {top}/back redundancy=2+2")
    each(primary, f"schedule add {top}/a --every 1d; schedule add {top}/late --every 1d; schedule pause {top}/late")
    each(primary, f"quota set {top} --bytes 1G; touch {top}/a/f {top}/gone/f")
    each(primary, f"snapshot create {top}/a own; snapshot create {top}/gone own")
    common = standby.mirror(primary, top)["snapshot"]
    primary("quota", "set", f"{top}/late", "--files", 77)
    reads = f"policy get {top}/a; policy get {top}/back; ls {top}/a/.snapshot/own"
    before, inode = each(primary, reads), primary("ls", "-di", f"{top}/a")
    primary("rmdir", f"{top}/back")
    if top == "/full":
        each(primary, f"snapshot hold {top} {common} mirror --release; snapshot delete {top} {common}")

    each(standby, f"mirror promote {top}; rm -r {top}/gone; touch {top}/new; quota set {top} --bytes 2G")
    primary.mirror(standby, top, "--resync")
    primary.mirror(standby, top)
    primary("mirror", "promote", top, "--resume-schedules")
    standby.mirror(primary, top, "--resync")

    assert (each(primary, reads), primary("ls", "-di", f"{top}/a")) == (before, inode)
    assert primary("ls", top).split() == ["a", "back", "late", "new"]
    assert [primary.json("schedule", "list", f"{top}/{name}")[0]["paused"] for name in ("a", "late")] == [False, True]
    assert str(2 << 30) in primary("quota", "get", top, "--json")
    assert all("77" in site("quota", "get", f"{top}/late") for site in (primary, standby))
    aside = "/diverged-" + common.split("-")[1]
    primary("stat", f"{aside}/{primary('ls', aside).strip()}/.snapshot/own/f")


def test_withdrawals_travel_and_a_failback_keeps_the_rest(primary: Site, standby: Site, tmp_path: Path) -> None:
    def sync(site: Site, origin: Site) -> str:
        return str(site("user", "sync", "--from", origin.file, "--remove"))

    def renew(site: Site, name: str) -> Site:
        user = Site(tmp_path / str(len(list(tmp_path.iterdir()))))
        user.folder.mkdir()
        site("user", "renew", name, "--out", user.file)
        return user

    def add_key(site: Site) -> str:
        return str(site.json("user", "key", "add", "ben")["access_key"])

    each(primary, "group add crew; group add late; user add anna; user add ben --group crew; user add cleo; user add dan")
    sync(standby, primary)
    for site in primary, standby:
        each(site, "user add boss --admin --uid 7001; user add web --gateway --uid 7002; mkdir /x /y")
        each(site, "user superuser anna /x /y; user proxy ben --everyone")
    stolen, early, doomed = renew(standby, "anna"), add_key(primary), add_key(primary)
    each(primary, "user revoke anna; user remove web; group remove-member quarry-admin boss")
    each(primary, "user superuser anna /x; user proxy ben --user anna")
    renewed = [renew(site, "anna") for site in (primary, standby)]
    sync(standby, primary)
    assert "revoked" in stolen("ls", "/", fails=True)
    assert standby("user", "roles") == primary("user", "roles")
    assert "web" not in standby("user", "list") and not standby.json("user", "show", "boss")["admin"]
    assert "withdrawn" not in sync(standby, primary)

    # The standby misses the first changes, and makes the others after the failover.
    late, boss = add_key(primary), renew(primary, "boss")
    each(primary, f"user key remove ben {early}; user remove cleo; group add-member late ben; user superuser ben /y")
    each(standby, f"user key remove ben {doomed}; user remove dan; group remove crew; user revoke boss")
    each(standby, "user superuser anna --remove")
    new = add_key(standby)
    for site, origin in (primary, standby), (primary, standby), (standby, primary):
        sync(site, origin)
        keys, users, ben = each(site, "user key list; user list; user show ben")
        assert [key in keys for key in (early, doomed, late, new)] == [False, False, True, True]
        assert "cleo" not in users and "dan" not in users and "late" in ben and "crew" not in ben
    assert primary.json("user", "roles")["superusers"] == [{"name": "ben", "dirs": ["/y"]}]
    assert "revoked" in boss("ls", "/", fails=True)
    for user in renewed:
        user("ls", "/")


def test_a_service_outlasts_a_round_by_hand_and_its_exit_is_reported(primary: Site, standby: Site) -> None:
    primary("mkdir", "/served")
    words = "mirror", "run", "/served", "/served", "--from", primary.file, "--max-lag=1h", "--keep=1"
    with standby.running(*words, "--every=1h") as idle:
        assert idle.stdout.readline()
        assert [standby.mirror(primary, "/served")["snapshot"]] == standby.snapshots("/served")
        for site in primary, standby:
            assert site.json("mirror", "status", "/served")[0]["max_lag_seconds"] == 3600
    with standby.running(*words, "--every=1s") as service:
        assert service.stdout.readline()
        standby.mirror(primary, "/served")
        primary("touch", "/served/later")
        eventually(lambda: standby("stat", "/served/later"), 60)
        each(primary, "mv /served /renamed; mkdir /served")
        assert service.wait(60) == 1
    assert any("service has stopped" in problem for problem in standby.json("status")["problems"])
