//! The examples of release 0.2.0's manual, and matches on the enums that gain no more variants.

mod first_program {
    use quarry_client::{Client, ClientFile, PublishOptions};

    #[tokio::main]
    async fn main() -> quarry_common::Result<()> {
        // Uses QUARRY_CLUSTER, or else the default client file.
        let (_path, file) = ClientFile::find(None)?;
        let client = Client::connect(file).await?;

        client.mkdir_all(b"/demo", 0o755).await?;
        let contents: &[u8] = b"hello\n";
        client
            .publish(b"/demo/hello.txt", contents, PublishOptions::default())
            .await?;

        let mut fetched = Vec::new();
        client
            .read_to(b"/demo/hello.txt", &mut fetched, None, None)
            .await?;
        assert_eq!(fetched, contents);

        let mut entries = client.open_dir(b"/demo", false).await?;
        while let Some(entry) = entries.next().await? {
            println!("{}", String::from_utf8_lossy(&entry.name));
        }

        client.close().await
    }
}

mod files {
    use bytes::Bytes;
    use quarry_client::{Client, OpenOptions};

    async fn update(client: &Client) -> quarry_common::Result<()> {
        let mut file = client.open(b"/demo/table", OpenOptions::writing()).await?;
        file.write_at(4096, Bytes::from_static(b"record")).await?;
        assert_eq!(file.read_at(4096, 6).await?, "record");
        file.close().await?;

        let options = OpenOptions {
            append: true,
            create: true,
            ..OpenOptions::default()
        };
        let mut log = client.open(b"/demo/log", options).await?;
        let offset = log.append(Bytes::from_static(b"started\n")).await?;
        println!("appended at offset {offset}");
        log.close().await
    }
}

mod trees {
    use quarry_client::{Client, Progress, Transfer, TreeOptions, put_tree};
    use std::path::Path;
    use std::sync::Arc;

    async fn upload(client: &Client) -> quarry_common::Result<()> {
        let options = TreeOptions {
            jobs: 16,
            ..TreeOptions::default()
        };
        let transfer = Arc::new(Transfer::new(options, Arc::new(Progress::default())));

        let report = put_tree(client, Path::new("photos"), b"/demo/photos", &transfer).await?;
        println!("stored {} files, {} bytes", report.files, report.bytes);
        for (path, error) in &report.failed {
            eprintln!("{}: {error}", path.display());
        }
        Ok(())
    }
}

mod transactions {
    use quarry_client::{Client, FileVersion, LockOptions};

    async fn publish(client: &Client) -> quarry_common::Result<()> {
        let lock = client
            .lock(b"/demo/publish.lock", LockOptions::default())
            .await?;
        let number = client.counter_add(b"/demo/releases", 1, 0o644).await?;
        let version = FileVersion::of(&client.stat(b"/demo/manifest").await?);

        let mut transaction = client.transaction();
        transaction
            .while_holding(&lock)
            .unchanged(b"/demo/manifest", version)
            .put_file("data.csv", b"/demo/data.csv")
            .put(b"/demo/manifest", format!("release {number}\n"));
        transaction.commit().await?;
        lock.release().await
    }
}

mod snapshots {
    use quarry_client::{Client, SnapshotSelector};

    async fn read_old_version(client: &Client) -> quarry_common::Result<Vec<u8>> {
        client.take_snapshot(b"/demo", b"before").await?;
        client.unlink(b"/demo/hello.txt").await?;

        let snapshot = client
            .at(b"/demo", &SnapshotSelector::named("before"))
            .await?;
        let mut contents = Vec::new();
        snapshot
            .read_to(b"/demo/hello.txt", &mut contents, None, None)
            .await?;
        Ok(contents)
    }
}

mod volumes {
    use quarry_client::{Client, VolumeAccess};

    async fn write_and_clone(client: &Client) -> quarry_common::Result<()> {
        client
            .create_volume(b"/demo/disk", 20 << 30, 0o600.into())
            .await?;
        let volume = client
            .open_volume(b"/demo/disk", VolumeAccess::Write)
            .await?;
        volume.write(4096, vec![7u8; 4096].into()).await?;
        volume.flush().await?;
        client
            .clone_volume(b"/demo/disk", b"/demo/copy", 0o600.into())
            .await?;
        volume.close().await
    }
}

mod quotas {
    use quarry_client::{Client, LimitChange, QuotaChange};

    async fn limit(client: &Client) -> quarry_common::Result<()> {
        let change = QuotaChange {
            bytes: LimitChange::Set(10 << 40),
            files: LimitChange::Keep,
        };
        client.set_quota(b"/projects", change).await?;
        for status in client.quotas(b"/projects").await? {
            println!("{} of {:?} bytes", status.bytes, status.quota.bytes);
        }
        Ok(())
    }
}

mod shards {
    use quarry_client::{Client, Placement};
    use quarry_common::ids::ShardId;

    async fn lay_out(client: &Client) -> quarry_common::Result<()> {
        client.mkdir_in_shard(b"/logs", 0o755, ShardId(1)).await?;
        assert_eq!(
            client.mkdir(b"/logs/today", 0o755).await?.inode.shard(),
            ShardId(1)
        );
        client.set_placement(b"/home", Placement::Spread).await
    }
}

mod errors {
    use quarry_client::Client;
    use quarry_common::Code;

    async fn exists(client: &Client, path: &[u8]) -> quarry_common::Result<bool> {
        match client.stat(path).await {
            Ok(_) => Ok(true),
            Err(error) if error.code == Code::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

mod options {
    use quarry_client::{Client, ClientFile, Options};
    use std::path::Path;
    use std::time::Duration;

    async fn connect() -> quarry_common::Result<Client> {
        let file = ClientFile::load(Path::new("/etc/quarry/client.toml"))?;
        let options = Options {
            meta_deadline: Duration::from_secs(10),
            ..Options::default()
        };
        Client::connect_with(file, options).await
    }
}

mod exhaustive {
    use quarry_common::Code::{self, *};
    use quarry_common::map::Redundancy;

    fn members(redundancy: Redundancy) -> usize {
        match redundancy {
            Redundancy::Replicated {
                replicas,
                min_members: _,
            } => replicas.into(),
            Redundancy::Erasure(scheme) => scheme.fragments(),
        }
    }

    fn is_missing(code: Code) -> bool {
        match code {
            NotFound => true,
            NotPermitted | Io | TooBig | AccessDenied | Busy | Exists | CrossDevice
            | NotDirectory | IsDirectory | Invalid | TooManyOpenFiles | FileTooBig
            | ClusterFull | ReadOnly | TooManyLinks | OutOfRange | Deadlock | NameTooLong
            | TooManyLocks | NotEmpty | TooManySymlinks | NoAttribute | TooManySessions
            | NotSupported | Stale | QuotaExceeded | Overloaded | NotLeader | NotYet
            | TooFewDisks | Disconnected | Changed | FlushesUsedUp | NotReached | Locked
            | OldMap | NotMember | OldReceipt | SessionLost | NoLease | ChunkUsed
            | BadCapability | BadReceipt | NumberReused | WrongRole | UnknownOutcome
            | ChecksumMismatch | ChunkMissing | DiskFailed | DiskFull | Unreachable | Stopping
            | OtherServer | Malformed | DamagedOnTheWay | TooNew | Configuration
            | FileQuotaExceeded | Bug | Unknown => false,
        }
    }
}

mod embedded_server {
    use quarry_metaserver::MetaserverConfig;

    fn config() -> MetaserverConfig {
        MetaserverConfig {
            cache_mib: 64,
            ..MetaserverConfig::new(([127, 0, 0, 1], 7410).into(), "meta".into())
        }
    }
}
