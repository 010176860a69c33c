//! Requests that a machine sends by inode and with forged credentials, which the commands never do.

use anyhow::{Result, ensure};
use quarry_client::{Client, ClientFile};
use quarry_common::ids::{FileOffset, Gid, InodeId, Uid};
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{Caller, CloneRange, Op, Read, ReadReply, SetAttr, View};
use quarry_tests::cluster::Dev;
use quarry_tests::run::ok;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_credentials_take_a_machine_out_of_its_directory() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let dev = Dev::start(&scratch.path().join("cluster"), 1)?;
    for line in [
        "mkdir -m 777 /in /out",
        "touch /in/file /in/roots /out/file",
        "chown 7 /in/file /out/file",
        "chmod 600 /in/roots",
    ] {
        ok(&mut dev.quarry(line.split(' ')))?;
    }
    let admin = Client::connect(ClientFile::load(&dev.client_file())?).await?;
    let snapshot = admin.take_snapshot(b"/", b"all").await?;
    let views = [
        View::Live,
        View::Snapshot {
            dir: InodeId::ROOT,
            at: snapshot.at,
        },
    ];
    let inode = async |path: &str| anyhow::Ok(admin.stat(path.as_bytes()).await?.inode);
    let (inside, own, roots) = (
        inode("/in").await?,
        inode("/in/file").await?,
        inode("/in/roots").await?,
    );
    let (out, file) = (inode("/out").await?, inode("/out/file").await?);
    let (offset, name) = (FileOffset(0), b"file".to_vec());
    let extents = |view, inode| Read::Extents {
        view,
        inode,
        offset,
        len: 1,
    };

    for (line, has_root) in [
        ("machine add a /in", false),
        ("machine add b /in --root", true),
    ] {
        let token = String::from_utf8(dev.ok(line.split(' '))?.stdout)?.parse()?;
        let machine = Client::connect(Client::enrol_machine(&token).await?).await?;
        let mut forged = Caller {
            superuser: true,
            ..Caller::ordinary((Uid(7), Gid(0)))
        };
        forged.opened.push((file, 6));
        for claim in [
            Claim::AnyUser,
            Claim::Within(InodeId::ROOT),
            Claim::SuperuserOf(InodeId::ROOT),
        ] {
            forged.add_claim(claim);
        }
        for client in [
            machine.act_as(forged),
            machine.act_as(Caller::ordinary((Uid(7), Gid(7)))),
        ] {
            client.read(extents(View::Live, own)).await?;
            for view in views {
                for read in [
                    extents(view, file),
                    Read::Lookup {
                        view,
                        parent: out,
                        name: name.clone(),
                    },
                    Read::Open {
                        view,
                        inode: file,
                        want: 4,
                    },
                    Read::ListXattr { view, inode: file },
                    Read::Resolve {
                        view,
                        base: file,
                        path: Vec::new(),
                        follow: false,
                    },
                ] {
                    ensure!(client.read(read.clone()).await.is_err(), "{read:?}");
                }
                let stat = client
                    .read(Read::Stat {
                        view,
                        inodes: vec![file],
                    })
                    .await?;
                ensure!(
                    matches!(&stat, ReadReply::Attrs(attrs) if attrs[0].is_err()),
                    "{stat:?}"
                );
                let range = CloneRange {
                    view,
                    from: file,
                    from_offset: offset,
                    len: 1,
                    to: own,
                    to_offset: offset,
                };
                ensure!(client.mutate(Op::Clone(range)).await.is_err());
            }
            for op in [
                Op::SetAttr {
                    inode: file,
                    set: SetAttr {
                        mode: Some(0),
                        ..SetAttr::default()
                    },
                },
                Op::CommitExtents {
                    inode: file,
                    extents: Vec::new(),
                    receipts: Vec::new(),
                    size: Some(9),
                    mtime: None,
                },
                Op::Link {
                    inode: file,
                    parent: inside,
                    name: b"taken".to_vec(),
                },
                Op::Unlink {
                    parent: out,
                    name: name.clone(),
                },
            ] {
                let list = Op::List {
                    expectations: Vec::new(),
                    ops: vec![op.clone()],
                };
                ensure!(
                    client.mutate(op.clone()).await.is_err() && client.mutate(list).await.is_err(),
                    "{op:?}"
                );
            }
        }
        machine.act_for_any_user();
        ensure!(machine.read(extents(View::Live, roots)).await.is_err() || has_root);
    }
    Ok(())
}
