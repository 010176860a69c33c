"""The sections of bench/peers.sh: which work runs on which system."""

from dataclasses import replace
from functools import partial

from . import everyday, scale_out
from . import workloads as work
from .ceph import CephFs
from .inputs import Size
from .rounds import Section, Setup, Step
from .s3_systems import Minio, QuarryS3, SeaweedS3
from .sandbox import ethernet
from .systems import Hdfs, MooseFs, Quarry, QuarryHdfs


def rows(prefix: str, names: str) -> list[str]:
    return [f"{prefix}-{name}" for name in names.split()]


def sections(size: Size) -> dict[str, Section]:
    """Sections with the same systems are adjacent, so that those start only once. The least important come last."""
    one = Setup("quarry", ("quarry",), Quarry)
    three = Setup("quarry-3", ("quarry",), partial(Quarry, metaservers=3))
    baseline = Setup("baseline", ("baseline",), Quarry)
    moosefs = Setup("moosefs", ("moosefs",), MooseFs)
    cephfs = Setup("cephfs", ("cephfs",), partial(CephFs, osd_mib=size.osd_mib))
    writeback = Setup("quarry-writeback", ("quarry",), partial(everyday.WriteBack, metaservers=3))
    durable = [one, baseline, moosefs, three, cephfs]

    linked = Setup("quarry", ("quarry",), Quarry, ethernet)
    linked_hdfs = Setup("hdfs", ("hdfs",), Hdfs, ethernet)
    narrow = [replace(setup, network=scale_out.narrow_links) for setup in (one, baseline, moosefs, cephfs)]

    return {
        "mount": Section(
            durable,
            [
                Step(rows("files", "write read"), work.small_files),
                Step(["create-1"], partial(work.repeated, "create", 1)),
                Step(["create-32", "rename-32"], work.create_and_rename),
                Step(["synced-1"], partial(work.repeated, "write-synced", 1)),
                Step(["untar"], partial(work.untar, False)),
                Step(["untar-writeback"], partial(work.untar, True), [one, baseline, three]),
            ],
        ),
        "stream": Section(
            durable,
            [
                Step(rows("mount", "write read"), work.mounted_stream),
                Step(rows("library", "write read"), work.library_stream, [one, baseline]),
            ],
        ),
        "shared": Section(
            durable,
            [Step(rows(mode, " ".join(names)), partial(work.sharing, mode)) for mode, names in work.SHARING.items()],
        ),
        "neighbours": Section(
            durable,
            [
                Step(["beside-nothing"], work.latency),
                Step(["beside-creates"], work.beside_creates),
                Step(["beside-clients"], work.beside_clients, [one, baseline, three]),
                Step(["beside-upload"], work.beside_upload),
            ],
        ),
        "everyday": Section(
            [one, baseline, moosefs, three, writeback],
            [Step([f"everyday-{key}" for key, _, _ in everyday.JOBS], everyday.jobs)],
        ),
        "trips": Section([one, baseline, cephfs], [Step(rows("trips", "tar cp rsync"), work.round_trips)]),
        "meta": Section(
            [one, baseline, three],
            [Step([row for n in (1, 128) for row in rows(f"meta-{n}", "create stat rename remove")], work.meta)],
        ),
        "hadoop": Section(
            [Setup("quarry", ("hdfs", "quarry"), QuarryHdfs), Setup("hdfs", ("hdfs",), Hdfs)],
            [
                Step(rows("java", "write read random"), work.java_large_file, warmups=2),
                Step(rows("java", "create-1 hsync hflush write-small read-small"), work.java_small_work, warmups=4),
                Step(rows("java", "create-32 stat rename delete"), work.java_namespace, warmups=8),
            ],
        ),
        "s3": Section(
            [
                Setup(name, (name,), create)
                for name, create in (("quarry", QuarryS3), ("seaweedfs", SeaweedS3), ("minio", Minio))
            ],
            [
                Step(rows("s3-small", "put get"), work.small_objects, warmups=1),
                Step(rows("s3-large", "put get"), work.large_objects, warmups=1),
            ],
            keeps_systems=True,
        ),
        "link": Section(
            [linked, linked_hdfs],
            [
                Step(rows("link", "write read quic tls plain"), work.transports, [linked]),
                Step(rows("link", "write read"), work.java_stream, [linked_hdfs], warmups=2),
            ],
        ),
        "synced": Section(
            [one, baseline, moosefs],
            [
                Step(["synced-32"], partial(work.repeated, "write-synced", work.THREADS)),
                Step(["pgbench"], work.pgbench),
            ],
            keeps_systems=True,
        ),
        "scale-out": Section(
            narrow,
            [
                Step(rows("wide", "put get"), scale_out.command_line, narrow[:2]),
                Step(rows("wide", "write read mmap six-write six-read six-same"), scale_out.mounts),
            ],
        ),
        "trees": Section([one, baseline, three], [Step(rows("tree", "put get cp"), work.trees)]),
        "privacy": Section(
            [
                Setup("quarry", ("hdfs", "quarry"), partial(QuarryHdfs, encrypted=True)),
                Setup("hdfs", ("hdfs",), partial(Hdfs, encrypted=True)),
            ],
            [Step(rows("private", "write read"), work.java_stream, warmups=2)],
        ),
    }
