"""One class for each way to use the cluster. An instance acts as one user, and has a method for each call it offers.

`overwrite` says what `put` and `copy` do with an existing file. `partial` names the calls that are not atomic.
"""

import contextlib
import ctypes
import enum
import functools
import http.client
import io
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from posixpath import basename

import boto3
import hdfs_native
import quarry
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from model import ADMIN, UIDS
from script import command_line


class Overwrite(enum.Enum):
    IN_PLACE = enum.auto()
    # A new inode with the owner, mode and ACL of the old one.
    SAME_ACCESS = enum.auto()
    NEW_FILE = enum.auto()


class Interface:
    overwrite = Overwrite.SAME_ACCESS
    partial = ("put_tree", "remove_tree")
    serves_admins = True
    shows_snapshots = True
    # How often it is chosen.
    weight = 1

    def __init__(self, user):
        self.user = user

    def __str__(self):
        return f"{type(self).__name__}({self.user})"

    def call(self, name, *arguments):
        return getattr(self, name)(*arguments)


class CommandLine(Interface):
    # Each call starts a process, and many operations have no other interface.
    weight = 0.4

    def run(self, *words, stdin=b""):
        command = command_line(self.user, *words)
        done = subprocess.run(command, input=stdin, capture_output=True, check=False)
        assert done.returncode in (0, 1, 3, 5), done
        if done.returncode:
            raise OSError(done.stderr.decode().strip())
        return done.stdout

    def json(self, *words):
        return json.loads(self.run("--json", *words))

    def read(self, path):
        return self.run("cat", path)

    def list(self, path):
        return {basename(e["path"]): e["size"] if e["kind"] == "file" else None for e in self.json("ls", "-A", path)}

    def usage(self, path):
        [total] = self.json("du", "-s", path)
        return total["bytes"], total["files"]

    def put(self, path, data):
        self.run("put", "-", path, stdin=data)

    def put_tree(self, path, files):
        self.mkdir(path)
        with tempfile.TemporaryDirectory(dir=".") as local:
            for name, data in files.items():
                Path(local, name).write_bytes(data)
            self.run("put", *Path(local).iterdir(), path)

    def append(self, path, data):
        self.run("append", path, stdin=data)

    def truncate(self, path, size):
        self.run("truncate", "-s", size, path)

    def copy(self, source, target):
        self.run("cp", source, target)

    def link(self, source, target):
        self.run("ln", source, target)

    def symlink(self, text, path):
        self.run("ln", "-s", text, path)

    def copy_preserving(self, source, target):
        self.run("cp", "-a", source, target)

    def set_group_write(self, top, is_allowed):
        self.run("chmod", "-R", "g+w" if is_allowed else "g-w", top)

    def rename(self, source, target):
        self.run("mv", "-T", source, target)

    def mkdir(self, path):
        self.run("mkdir", path)

    def remove(self, path):
        self.run("rm", path)

    def remove_tree(self, path):
        self.run("rm", "-r", path)

    def chmod(self, path, mode):
        self.run("chmod", f"{mode:o}", path)

    def chown(self, path, owner):
        self.run("chown", f"{UIDS[owner]}:{UIDS[owner]}", path)

    def grant(self, path, reader):
        self.run("acl", "set", f"user:{reader}:r", path)

    def take_snapshot(self, path, name):
        self.run("snapshot", "create", path, name)

    def delete_snapshot(self, path, name):
        self.run("snapshot", "delete", path, name)


class Python(Interface):
    @functools.cached_property
    def fs(self):
        return quarry.QuarryFileSystem(cluster=f"{self.user}.toml", auto_mkdir=False, same_host_reads=False)

    def read(self, path):
        return self.fs.cat_file(path)

    def list(self, path):
        return {basename(e["name"]): e["size"] if e["type"] == "file" else None for e in self.fs.ls(path, detail=True)}

    def put(self, path, data):
        self.fs.pipe_file(path, data)

    def put_tree(self, path, files):
        with self.fs.transaction:
            self.mkdir(path)
            for name, data in files.items():
                self.put(f"{path}/{name}", data)

    def append(self, path, data):
        with self.fs.open(path, "ab") as file:
            file.write(data)

    def copy(self, source, target):
        self.fs.cp_file(source, target)

    def symlink(self, text, path):
        with self.fs.transaction as transaction:
            transaction.symlink(text, path)

    def rename(self, source, target):
        self.fs.mv(source, target)

    def mkdir(self, path):
        self.fs.mkdir(path, create_parents=False)

    def remove(self, path):
        self.fs.rm_file(path)

    def remove_tree(self, path):
        self.fs.rm(path, recursive=True)

    def take_snapshot(self, path, name):
        self.fs.take_snapshot(path, name)

    def delete_snapshot(self, path, name):
        self.fs.delete_snapshot(path, name)


class Mount(Interface):
    overwrite = Overwrite.IN_PLACE
    partial = (*Interface.partial, "put", "append", "write", "write_in_steps")
    point = "mount"

    def call(self, name, *arguments):
        arguments = [Path(self.point + one) if isinstance(one, str) and one[0] == "/" else one for one in arguments]
        # Unlike seteuid, these affect only the calling thread.
        libc = ctypes.CDLL(None)
        libc.setfsgid(UIDS[self.user])
        libc.setfsuid(UIDS[self.user])
        try:
            return super().call(name, *arguments)
        finally:
            libc.setfsuid(0)
            libc.setfsgid(0)

    read = staticmethod(Path.read_bytes)
    put = staticmethod(Path.write_bytes)
    truncate = os.truncate
    link = os.link
    symlink = os.symlink
    rename = os.rename
    mkdir = os.mkdir
    remove = os.remove
    remove_tree = staticmethod(shutil.rmtree)
    chmod = os.chmod

    def open(self, path):
        return open(path, "rb", buffering=0)

    def read_again(self, file):
        file.seek(0)
        return file.readall()

    def list(self, path):
        return {entry.name: None if entry.is_dir() else entry.stat().st_size for entry in os.scandir(path)}

    def put_tree(self, path, files):
        path.mkdir()
        for name, data in files.items():
            self.put(path / name, data)

    def append(self, path, data):
        with open(path, "ab") as file:
            file.write(data)

    def write(self, path, offset, data):
        with open(path, "r+b") as file:
            file.seek(offset)
            file.write(data)

    def write_in_steps(self, path, step, data):
        with open(path, "r+b", buffering=0) as file:
            for at in range(0, len(data), step):
                file.write(data[at : at + step])
                os.fsync(file.fileno())

    def copy_preserving(self, source, target):
        uid = UIDS[self.user]
        done = subprocess.run(["cp", "-a", source, target], user=uid, group=uid, capture_output=True, check=False)
        if done.returncode:
            raise OSError(done.stderr.decode().strip())

    def chown(self, path, owner):
        os.chown(path, UIDS[owner], UIDS[owner])


class WritebackMount(Mount):
    point = "writeback"

    def call(self, name, *arguments):
        # Opened first, so that it belongs to the same mount if that is replaced meanwhile.
        root = os.open(self.point, os.O_RDONLY)
        try:
            return super().call(name, *arguments)
        finally:
            try:
                os.fsync(root)
            finally:
                os.close(root)


class S3(Interface):
    overwrite = Overwrite.NEW_FILE
    serves_admins = False
    shows_snapshots = False

    def __init__(self, user):
        super().__init__(user)
        key = CommandLine(ADMIN).json("user", "key", "add", user)
        self.client = boto3.client(
            "s3",
            endpoint_url="http://127.0.0.1:9000",
            region_name="us-east-1",
            aws_access_key_id=key["access_key"],
            aws_secret_access_key=key["secret_key"],
            config=Config(retries={"total_max_attempts": 1}, read_timeout=600),
        )

    @staticmethod
    def name(path):
        _, bucket, key = path.split("/", 2)
        return {"Bucket": bucket, "Key": key}

    def read(self, path):
        return self.client.get_object(**self.name(path))["Body"].read()

    def list(self, path):
        prefix = self.name(path)["Key"] + "/"
        page = self.client.list_objects_v2(Bucket="tree", Prefix=prefix, Delimiter="/")
        files = {basename(entry["Key"]): entry["Size"] for entry in page.get("Contents", []) if entry["Key"] != prefix}
        return files | {basename(entry["Prefix"][:-1]): None for entry in page.get("CommonPrefixes", [])}

    def put(self, path, data):
        parts = TransferConfig(multipart_threshold=5 << 20, multipart_chunksize=5 << 20, use_threads=False)
        self.client.upload_fileobj(io.BytesIO(data), **self.name(path), Config=parts)

    def put_with_acl(self, path, data, acl):
        self.client.put_object(**self.name(path), Body=data, ACL=acl)

    def set_acl(self, path, acl):
        self.client.put_object_acl(**self.name(path), ACL=acl)

    def objects(self, bucket):
        entries = self.client.list_objects_v2(Bucket=basename(bucket)).get("Contents", [])
        return {f"{bucket}/{entry['Key']}" for entry in entries if not entry["Key"].endswith("/")}

    def copy(self, source, target):
        self.client.copy_object(**self.name(target), CopySource=self.name(source))

    def remove(self, path):
        self.client.delete_object(**self.name(path))

    def remove_prefix(self, path):
        prefix = {"Bucket": "tree", "Prefix": self.name(path)["Key"]}
        keys = [{"Key": entry["Key"]} for entry in self.client.list_objects_v2(**prefix)["Contents"]]
        if errors := self.client.delete_objects(Bucket="tree", Delete={"Objects": keys}).get("Errors"):
            raise OSError(errors)
        left = self.client.list_objects_v2(**prefix, Delimiter="/")
        assert left["KeyCount"] == 0, left

    def abort_uploads(self, path):
        page = self.client.list_multipart_uploads(Bucket="tree", Prefix=self.name(path)["Key"])
        for upload in page.get("Uploads", []):
            self.client.abort_multipart_upload(Bucket="tree", Key=upload["Key"], UploadId=upload["UploadId"])


class Anonymous(Interface):
    """An S3 caller without a key."""

    def fetch(self, path):
        """Returns None if the object is refused or missing."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1:9000")) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            body = response.read()
        if response.status not in (200, 403, 404):
            raise OSError(body.decode())
        return body if response.status == 200 else None


class Hdfs(Interface):
    overwrite = Overwrite.NEW_FILE
    partial = (*Interface.partial, "put", "append")
    serves_admins = False

    def call(self, name, *arguments):
        # The library reads the name whenever it connects, so only one user's client exists at a time.
        os.environ["HADOOP_USER_NAME"] = self.user
        self.client = hdfs_native.Client("hdfs://127.0.0.1:8020")
        try:
            return super().call(name, *arguments)
        finally:
            del self.client

    def read(self, path):
        return self.client.read(path).read()

    def list(self, path):
        return {basename(entry.path): None if entry.isdir else entry.length for entry in self.client.list_status(path)}

    def usage(self, path):
        summary = self.client.get_content_summary(path)
        return summary.length, summary.file_count

    def put(self, path, data):
        self.send(self.client.inner.create(path, hdfs_native.WriteOptions(permission=0o644, overwrite=True)), data)

    def append(self, path, data):
        # A writer that failed may still have the lease.
        self.client.recover_lease(path)
        self.send(self.client.inner.append(path), data)

    @staticmethod
    def send(writer, data):
        """Takes the raw writer, because the wrapper would close a failed file again when it is garbage collected."""
        writer.write(data)
        writer.close()

    def rename(self, source, target):
        self.client.rename(source, target, True)

    def mkdir(self, path):
        self.client.mkdirs(path)

    def remove(self, path):
        if not self.client.delete(path, True):
            raise FileNotFoundError(path)

    remove_tree = remove

    def chmod(self, path, mode):
        self.client.set_permission(path, mode)

    def set_group_write(self, top, is_allowed):
        """Walks the tree in the client and continues after each refused link, as `hdfs dfs -chmod -R` does."""
        for entry in [self.client.get_file_info(top), *self.client.list_status(top, recursive=True)]:
            try:
                self.chmod(entry.path, entry.permission & ~0o020 | 0o020 * is_allowed)
            except Exception as error:
                if "is a symbolic link" not in str(error):
                    raise

    def grant(self, path, reader):
        self.client.modify_acl_entries(path, [hdfs_native.AclEntry("user", "access", "r--", reader)])


class Nbd(Interface):
    """The gateway serves any regular file as a volume."""

    partial = ("write", "write_in_steps")
    serves_admins = False

    library = ctypes.CDLL("libnbd.so.0")
    library.nbd_create.restype = ctypes.c_void_p
    library.nbd_get_error.restype = ctypes.c_char_p

    @contextlib.contextmanager
    def attach(self, path):
        handle = ctypes.c_void_p(self.library.nbd_create())

        def request(name, *arguments):
            arguments = [ctypes.c_uint64(one) if isinstance(one, int) else one for one in arguments]
            result = getattr(self.library, f"nbd_{name}")(handle, *arguments)
            if result < 0:
                raise OSError(self.library.nbd_get_error().decode())
            return result

        try:
            request("connect_uri", f"nbd+unix://{path}?socket={self.user}.sock".encode())
            yield request
        finally:
            # This waits until the gateway has flushed and closed the connection.
            self.library.nbd_shutdown(handle, 0)
            self.library.nbd_close(handle)

    def read(self, path):
        with self.attach(path) as request:
            buffer = ctypes.create_string_buffer(request("get_size"))
            if len(buffer):
                request("pread", buffer, len(buffer), 0, 0)
            return buffer.raw

    def write(self, path, offset, data):
        with self.attach(path) as request:
            request("pwrite", data, len(data), offset, 0)
            request("flush", 0)

    def write_in_steps(self, path, step, data):
        with self.attach(path) as request:
            for at in range(0, len(data), step):
                piece = data[at : at + step]
                request("pwrite", piece, len(piece), at, 0)
                request("flush", 0)


def of_user(user):
    kinds = (CommandLine, Python, Mount, WritebackMount, S3, Hdfs, Nbd)
    return {kind: kind(user) for kind in kinds if kind.serves_admins or user != ADMIN}
