"""The disk cache under repeated passes over a data set."""

import json
import os
import random
import re
from urllib.request import urlopen

import pytest
from harness import eventually, run

FILES, LEN = 200, 500 << 10


def contents(number):
    return bytes([number + 1]) * LEN


@pytest.fixture(scope="module", autouse=True)
def data(cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("set", numbered=False)
    for number in range(FILES):
        (folder / f"{number:03}").write_bytes(contents(number))
    run("quarry", "put", "-r", folder, "/")


def hit_rate(mount, cache, order):
    with mount(f"subdir=/set,cache_dir={cache},metrics_listen=127.0.0.1:9440") as place:
        assert all((place / f"{number:03}").read_bytes() == contents(number) for number in order)
        metrics = urlopen("http://127.0.0.1:9440/metrics").read().decode()
    hits, misses = (float(re.search(rf"cache_{kind}_bytes_total{{.* (.*)", metrics)[1]) for kind in ("hit", "miss"))
    return hits / (hits + misses)


@pytest.mark.parametrize("shuffled", [False, True])
def test_a_cache_of_half_the_data_hits_almost_half(mount, tmp_path, shuffled):
    order, size, rates = list(range(FILES)), FILES * LEN // 2, []
    for seed in range(4):
        if shuffled:
            random.Random(seed).shuffle(order)
        rates.append(hit_rate(mount, f"{tmp_path}/cache:{size}", order))
    print(rates)
    assert rates[0] == 0 and min(rates[1:]) >= 0.45
    assert int(run("du", "-sB1", tmp_path / "cache").split()[0]) < size * 1.1


def test_warming_stores_everything_that_fits(mount, tmp_path):
    def warm(cache):
        return json.loads(run("quarry", "cache", "warm", "--json", "--cache-dir", cache, "/set"))

    assert warm(f"{tmp_path}/large:1G") == {"fetched_bytes": FILES * LEN, "present_bytes": 0, "left_out_bytes": 0}
    assert hit_rate(mount, f"{tmp_path}/large:1G", range(FILES)) == 1
    assert warm(f"{tmp_path}/small:20M")["left_out_bytes"] >= FILES * LEN - (20 << 20)
    assert warm(f"{tmp_path}/small:20M")["fetched_bytes"] == 0
    assert "/missing" in run("quarry", "cache", "warm", "--cache-dir", tmp_path, "/missing", fails=True)


@pytest.fixture(params=["size=48m", "size=1g,nr_inodes=120"])
def small_disk(request, tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", request.param, "tmpfs", disk)
    yield disk
    run("umount", "-l", disk)


def free_part(disk):
    about = os.statvfs(disk)
    return min(about.f_bavail / about.f_blocks, about.f_favail / about.f_files)


def test_a_cache_leaves_space_and_gives_it_back(mount, small_disk):
    warmed = json.loads(run("quarry", "cache", "warm", "--json", "--cache-dir", f"{small_disk}:1T", "/set"))
    assert warmed["fetched_bytes"] and warmed["left_out_bytes"]
    with mount(f"subdir=/set,cache_dir={small_disk}:1T") as place:
        for number in range(FILES):
            assert (place / f"{number:03}").read_bytes() == contents(number)
            assert free_part(small_disk) > 0.1
        # Another program needs more than is free, while the mount is idle.
        for number in range(28):
            eventually(lambda: free_part(small_disk) > 0.05)
            (small_disk / f"other-{number}").write_bytes(bytes(LEN))
        eventually(lambda: free_part(small_disk) > 0.15)


def test_a_size_without_its_unit_is_refused(tmp_path):
    cache = f"{tmp_path}/cache:500"
    assert "500G" in run("quarry", "cache", "warm", "--cache-dir", cache, "/set", fails=True)
    assert "500G" in run("quarry", "mount", "-o", f"cache_dir={cache}", tmp_path, fails=True)
