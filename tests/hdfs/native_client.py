"""Uses the Rust client hdfs-native, through its Python binding, on hdfs://quarry."""

import os
import random
import sys

from hdfs_native import Client, WriteOptions

# This client uses a token only if its configuration says that security is on.
security = "kerberos" if {"HADOOP_TOKEN_FILE_LOCATION", "KEYTAB"} & os.environ.keys() else "simple"
client = Client("hdfs://quarry", {"hadoop.security.authentication": security})
data = random.Random(1).randbytes(3_000_000)

client.mkdirs("/native/sub", 0o755, True)
with client.create("/native/sub/a", WriteOptions(block_size=1 << 20)) as writer:
    writer.write(data[:2_500_001])
with client.append("/native/sub/a") as writer:
    writer.write(data[2_500_001:])
client.rename("/native/sub/a", "/native/b", False)

with client.read("/native/b") as reader:
    assert reader.read() == data
    assert reader.read_range(1_000_003, 100_000) == data[1_000_003:1_100_003]

client.set_permission("/native/b", 0o640)
client.set_times("/native/b", 1_000_000, 2_000_000)
status = client.get_file_info("/native/b")
assert (status.length, status.permission, status.owner) == (len(data), 0o640, "hadoop")
assert status.modification_time == 1_000_000
assert sorted(entry.path for entry in client.list_status("/native", True)) == ["/native/b", "/native/sub"]
summary = client.get_content_summary("/native")
assert (summary.length, summary.file_count, summary.directory_count) == (len(data), 1, 2)

assert client.delete("/native", True)
try:
    client.get_file_info("/native")
except FileNotFoundError:
    pass
else:
    sys.exit("/native still exists")
