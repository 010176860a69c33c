"""Starts the S3 servers: Quarry's gateway, SeaweedFS and MinIO. Each serves plain HTTP and checks signatures."""

import json
import sys
from contextlib import suppress

from .meter import Sample
from .sandbox import Failed, run
from .systems import Quarry, SeaweedFs, Server, System

PORT = 9000


class S3Server(System):
    """A system with one bucket, which s3_client.py uses."""

    access_key = "benchmark"
    secret_key = "benchmark-secret"

    @property
    def endpoint(self) -> str:
        return f"{self.network.metadata.address}:{PORT}"

    def client(self, *arguments: str | int) -> str:
        key = {"AWS_ACCESS_KEY_ID": self.access_key, "AWS_SECRET_ACCESS_KEY": self.secret_key}
        return run([sys.executable, "-m", "harness.s3_client", self.endpoint, *arguments], self.network.client, key)

    def transfer(self, operation: str, prefix: str, size: int, objects: int, workers: int, passes: int = 1) -> Sample:
        """Runs `put` or `get`. The sample counts requests."""
        return Sample(**json.loads(self.client(operation, prefix, size, objects, workers, passes)))

    def create_bucket(self, server: Server) -> None:
        """Returns when the bucket accepts objects."""

        def succeeds(*arguments: str | int) -> bool:
            with suppress(Failed):
                self.client(*arguments)
                return True
            return False

        server.wait_until("a new bucket", lambda: succeeds("create-bucket"), pause=0.5)
        server.wait_until("a first object", lambda: succeeds("put", "probe", 1 << 20, 1, 1, 1), pause=0.5)


class QuarryS3(S3Server, Quarry):
    """One gateway, which acts as an ordinary user."""

    def start(self) -> None:
        super().start()
        self.cli("user", "add", "bench", "--uid", 2000)
        self.cli("mkdir", "-m", 777, "/s3")
        key = self.json("user", "key", "add", "bench")
        self.access_key, self.secret_key = key["access_key"], key["secret_key"]
        command = [*self.prefix, "gateway", "s3", "--listen", self.endpoint, "--root", "/s3", "--allow-http"]
        self.create_bucket(self.spawn("gateway", self.network.metadata, command))


class SeaweedS3(S3Server, SeaweedFs):
    """One S3 server beside the filer. Neither it nor the filer syncs."""

    def start(self) -> None:
        super().start()
        credentials = [{"accessKey": self.access_key, "secretKey": self.secret_key}]
        identity = {"name": "bench", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
        (self.home / "s3.json").write_text(json.dumps({"identities": [identity]}))
        host = self.network.metadata
        places = [f"-filer={host.address}:8888", f"-ip.bind={host.address}", f"-port={PORT}", "-localSocket=s3.sock"]
        self.create_bucket(self.spawn("s3", host, [self.program, "-logtostderr", "s3", "-config=s3.json", *places]))


class Minio(S3Server):
    """Has no copies. One process stores two data and two parity shards, which also survive the loss of two drives."""

    def start(self) -> None:
        settings = [
            f"MINIO_ROOT_USER={self.access_key}",
            f"MINIO_ROOT_PASSWORD={self.secret_key}",
            "MINIO_STORAGE_CLASS_STANDARD=EC:2",
            "MINIO_BROWSER=off",
            "MINIO_UPDATE=off",
            # Permits drives on the root file system.
            "MINIO_CI_CD=on",
        ]
        options = ["--address", self.endpoint, "--certs-dir", "certs", "drive-{1...4}"]
        server = self.spawn("minio", self.network.metadata, ["env", *settings, self.program, "server", *options])
        self.create_bucket(server)

    def require_copies(self, length: int) -> None:
        """The shards take twice the data's size."""
        super().require_copies(length * 2 // 3)
