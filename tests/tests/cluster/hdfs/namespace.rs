//! The results and exceptions of namespace calls, and of their retries: see `tests/hdfs/Namespace.java`.

use super::run_suite;
use anyhow::Result;
use quarry_client::{Client, ClientFile};
use quarry_common::ids::{FileOffset, Gid, InodeId, Uid};
use quarry_common::wire::meta::{Caller, Contents, NewExtent, NodeKind, Op, Publish, Source};
use quarry_tests::hdfs::Site;

/// Runs `prepare` with a client of the user who runs Hadoop's programs.
fn as_hadoop(site: &Site, prepare: impl AsyncFnOnce(&Client) -> Result<()>) -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let (_, file) = ClientFile::find(Some(&site.dev.client_file()))?;
        let client = Client::connect(file).await?.act_as(Caller {
            uid: Uid(2000),
            gids: vec![Gid(2000)],
            superuser: false,
            opened: Vec::new(),
        });
        prepare(&client).await?;
        Ok(client.close().await?)
    })
}

fn tiny_file(parent: InodeId, name: &[u8], contents: &[u8]) -> Op {
    let size = contents.len() as u64;
    Op::Publish(Publish {
        parent,
        name: name.to_vec(),
        mode: 0o644.into(),
        mtime: None,
        replace: false,
        xattrs: Vec::new(),
        contents: Contents::Extents {
            size,
            extents: vec![NewExtent {
                offset: FileOffset(0),
                len: size,
                source: Source::Inline(contents.to_vec()),
            }],
            receipts: Vec::new(),
        },
    })
}

#[test]
fn calls_and_their_retries_have_the_results_of_hdfs() -> Result<()> {
    let site = Site::start(2)?;
    as_hadoop(&site, async |client| {
        let top = client.mkdir(b"/posix", 0o755).await?.inode;
        let dir = client.mkdir_in(top, b"dir", 0o755).await?.inode;
        client.mutate(tiny_file(top, b"12:00", b"colon")).await?;
        client
            .mutate(tiny_file(top, b"latin\xe9", b"latin"))
            .await?;
        client.mutate(tiny_file(dir, b"file", b"inner")).await?;
        client
            .make_node_in(top, b"pipe", 0o644, NodeKind::Fifo)
            .await?;
        for (target, link) in [
            ("dir", "/posix/to-dir"),
            ("/posix/dir/file", "/posix/to-file"),
            ("missing", "/posix/dangling"),
            ("loop", "/posix/loop"),
            ("..", "/posix/dir/up"),
        ] {
            client.symlink(target.as_bytes(), link.as_bytes()).await?;
        }
        Ok(())
    })?;
    site.dev.ok(["mkdir", "-m", "777", "/limited"])?;
    let limits = ["--bytes", "1536K", "--files", "2"];
    site.dev
        .ok([&["quota", "set", "/limited"][..], &limits].concat())?;
    run_suite(site.hadoop.java("Suite").arg("Namespace"), 11, &[])
}

mod long {
    use super::*;

    #[test]
    fn calls_can_exceed_a_page_and_a_command() -> Result<()> {
        let site = Site::start(2)?;
        as_hadoop(&site, async |client| {
            for (path, count) in [("/large/tree", 10_100), ("/large/parts", 600)] {
                let dir = client.mkdir_all(path.as_bytes(), 0o755).await?.inode;
                let names: Vec<_> = (0..count).map(|number| format!("{number:05}")).collect();
                for names in names.chunks(500) {
                    let file = |name: &String| tiny_file(dir, name.as_bytes(), name.as_bytes());
                    let list = Op::List {
                        expectations: Vec::new(),
                        ops: names.iter().map(file).collect(),
                    };
                    client.mutate(list).await?;
                }
            }
            Ok(())
        })?;
        run_suite(site.hadoop.java("Suite").arg("Namespace$Large"), 2, &[])
    }
}
