//! Subtree superusers, and large numbers of accounts.

use anyhow::{Result, ensure};
use quarry_client::{Client, ClientFile, Options};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::wire::meta::account::AccountChange;
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{Caller, User};
use quarry_tests::cluster::Dev;
use quarry_tests::run::ok;
use std::path::Path;

async fn connect(path: &Path) -> Result<Client> {
    Ok(Client::connect_with(ClientFile::load(path)?, Options::default()).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_superuser_has_every_right_in_its_subtree_and_none_elsewhere() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let dev = Dev::start_with(&scratch.path().join("cluster"), 3, &["--shards", "3"])?;
    let run = |line: &str| ok(dev.quarry(line.split(' ')).current_dir(scratch.path()));
    for line in [
        "user add hdfs --uid 3000 --out hdfs.toml",
        "user add gateway --gateway --out gateway.toml",
        "mkdir -m 700 /lake",
        "mkdir -m 700 --shard 1 /lake/a",
        "mkdir -m 1700 --shard 2 /lake/a/b",
        "mkdir -m 777 /other",
        "put hdfs.toml /lake/a/b/secret",
        "put hdfs.toml /other/secret",
        "chmod 600 /lake/a/b/secret /other/secret",
        "ln -s /other/secret /lake/link",
        "user superuser hdfs /lake",
    ] {
        run(line)?;
    }
    for (line, is_allowed) in [
        ("cat /lake/a/b/secret", true),
        ("chown 7:7 /lake/a/b/secret", true),
        ("quota set /lake/a --files 100", true),
        ("snapshot create /lake/a s", true),
        ("cat /lake/a/.snapshot/s/b/secret", true),
        ("mv /lake/a/b /lake/b", true),
        ("rm -r /lake/b", true),
        ("cat /other/secret", false),
        ("cat /lake/link", false),
        ("ln /other/secret /lake/taken", false),
        ("mv /other/secret /lake/taken", false),
        ("chown 7 /other", false),
        ("quota set / --files 100", false),
        ("user superuser hdfs /", false),
        ("metaserver checkpoint copy", false),
    ] {
        let outcome = run(&format!("--cluster hdfs.toml {line}"));
        ensure!(outcome.is_ok() == is_allowed, "{line}: {outcome:?}");
    }
    let mut forged = Caller {
        uid: Uid(3000),
        gids: Vec::new(),
        superuser: false,
        opened: Vec::new(),
    };
    forged.add_claim(Claim::SuperuserOf(InodeId::ROOT));
    let gateway = connect(&scratch.path().join("gateway.toml")).await?;
    ensure!(
        gateway
            .act_as(forged)
            .mkdir(b"/forged", 0o755_u16)
            .await
            .is_err()
    );
    run("user superuser hdfs --remove")?;
    ensure!(run("--cluster hdfs.toml ls /lake").is_err());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accounts_beyond_one_message_are_sent_in_pages_and_only_after_a_change() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let dev = Dev::start_with(scratch.path(), 1, &[])?;
    let admin = connect(&scratch.path().join("client.toml")).await?;
    let user = |uid| User {
        name: format!("user{uid}"),
        uid: Uid(uid),
        gids: (200_000..200_020).map(Gid).collect(),
        admin: false,
    };
    for first in (100_000..150_000).step_by(5_000) {
        let users = (first..first + 5_000).map(user).collect();
        admin
            .change_accounts(AccountChange::Import {
                groups: Vec::new(),
                users,
            })
            .await?;
    }
    let all = admin.registry().await?;
    ensure!(
        all.accounts.users.len() == 50_001 && all.accounts.users.last() == Some(&user(149_999))
    );
    ensure!(admin.registry_unless(all.changes).await?.is_none());
    dev.ok(["user", "key", "add", "user149999"])?;
    dev.ok(["ls", "-l", "/"]).map(drop)
}
