//! A program for release 0.1.0, with the names that later releases deprecated.

use quarry_client::{
    Asked, Client, ClientFile, PublishOptions, SnapshotWanted, Told, worth_repeating,
};
#[allow(unused_imports)]
use quarry_client::{
    CLUSTER_VARIABLE, Change, Difference, Dir, Doing, File, Keep, Known, Located, MetaAddress,
    Names, OpenOptions, Options, OwnChange, Piece, Place, Point, Progress, ReadTimes, Reader,
    Reading, Replaced, ReplicaAt, RollCall, SNAPSHOT_FOLDER, Sequence, SharedFile, Source,
    Transfer, TreeOptions, TreeReport, Undeleted, Usage, Watcher, copy_file, copy_tree, escaped,
    get_file, get_tree, local, put_file, put_tree, transport,
};
use quarry_common::Result;
use std::path::Path;

async fn store_and_read(file: &Path, wanted: &SnapshotWanted) -> Result<Vec<u8>> {
    let client = Client::connect(ClientFile::load(file)?).await?;
    client.mkdir_all(b"/demo", 0o755).await?;
    while let Err(error) = client
        .publish(b"/demo/hello", &b"hello"[..], PublishOptions::default())
        .await
    {
        if !worth_repeating(&error) {
            return Err(error);
        }
    }
    client.take_snapshot(b"/demo", b"first").await?;
    let mut contents = Vec::new();
    let snapshot = client.at(b"/demo", wanted).await?;
    snapshot
        .read_to(b"/demo/hello", &mut contents, None, None)
        .await?;
    Ok(contents)
}

fn describe_event(event: Told<'_>) -> String {
    use quarry_client::Told::*;
    match event {
        Failed(path, error) => format!("{}: {error}", path.display()),
        Skipped(path, text) | Warning(path, text) => format!("{}: {text}", path.display()),
    }
}

fn describe_server(asked: &Asked) -> String {
    use quarry_client::Says::*;
    match &asked.says {
        Leads => "leader".to_owned(),
        Follows(leader) => format!("follower of {leader:?}"),
        Nothing(error) => error.to_string(),
    }
}
