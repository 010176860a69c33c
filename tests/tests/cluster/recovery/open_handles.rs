//! A restore of the metadata fails the library's handles, and ends write leases.

use anyhow::{Context, Result};
use bytes::Bytes;
use quarry_client::{Client, ClientFile, Reader};
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{CallKey, Op};
use quarry_tests::processes::{Net, Processes};

#[tokio::test(flavor = "multi_thread")]
async fn nothing_from_before_a_restore_changes_a_file() -> Result<()> {
    let (scratch, addresses) = (tempfile::tempdir()?, Processes::free_addresses(4)?);
    let (dir, (meta, data)) = (scratch.path().join("cluster"), addresses.split_at(1));
    let mut cluster = Processes::init_several(&dir, meta, data, Net::Here, &[])?;
    cluster.start("metaserver-1")?;
    cluster.start_several(&["dataserver-1", "dataserver-2", "dataserver-3"])?;
    let client = Client::connect(ClientFile::load(&cluster.client_file())?).await?;
    let (place, holder) = ((InodeId::ROOT, &b"file"[..]), ("writer", CallKey([0; 20])));
    let (attr, lease) = client
        .create_leased(place, 0o644, false, None, holder)
        .await?;
    let (file, _) = client.open_shared(attr.inode).await?;
    let reader = Reader::new(client.clone(), attr.inode, "file".to_owned())?;
    let (job, data) = (client.until_restore(), Bytes::from_static(b"data"));
    let other = Client::connect(ClientFile::load(&cluster.client_file())?).await?;
    let change = Op::SetUndelete {
        dir: client.mkdir(b"/dir", 0o755).await?.inode,
        seconds: Some(0),
    };

    let (saved, out) = (dir.join("saved"), cluster.folder("metaserver-restored"));
    let (saved, out) = saved.to_str().zip(out.to_str()).context("not UTF-8")?;
    cluster.ok(["metaserver", "checkpoint", saved])?;
    cluster.kill_all(&["metaserver-1".to_owned()])?;
    file.write_at(0, data.clone()).await?;
    cluster.ok(["metaserver", "restore", saved, "--out", out])?;
    cluster.start("metaserver-restored")?;
    cluster.ok(["metaserver", "restore-status", "--wait"])?;

    assert_eq!(other.mutate(change).await.unwrap_err().code, Code::Io);
    other.set_undelete(b"/dir", Some(0)).await?;
    assert_eq!(reader.size().await.unwrap_err().code, Code::Io);
    assert_eq!(file.sync().await.unwrap_err().code, Code::Io);
    assert_eq!(
        job.create(b"/next", 0o644, true).await.unwrap_err().code,
        Code::Io
    );
    client.create(b"/next", 0o644, true).await?;
    let mut stream = client.leased_writer(attr.inode, lease.generation, 0);
    stream.write(data.clone()).await?;
    assert_eq!(stream.commit().wait().await.unwrap_err().code, Code::Stale);
    let (reopened, _) = client.open_shared(attr.inode).await?;
    assert_eq!(reopened.append(data).await?, 0);
    Ok(())
}
