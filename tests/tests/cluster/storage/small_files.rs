//! Small files cost the metaservers at most one request each, and in a tree a fraction of one.

use anyhow::{Result, ensure};
use quarry_client::transport::quic::Quic;
use quarry_client::transport::{
    InvalidationStream, Peer, Pending, ReadStream, Transport, WriteStream,
};
use quarry_client::{
    Client, ClientFile, Keep, Options, PublishOptions, Transfer, TreeOptions, TreeReport,
    copy_tree, get_tree, put_tree,
};
use quarry_common::Code;
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk, WriteChunk};
use quarry_common::wire::meta::{MetaAnswer, MetaBody, MetaRequest, Op, Read};
use quarry_tests::cluster::Sandbox;
use quarry_tests::compare::assert_same;
use std::fs::{self, File};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// More than one page of a listing.
const FILES: usize = 300;

/// Records the reads and mutations that a client sends, except for grants of chunk ids.
struct Recorder {
    quic: Quic,
    sent: Mutex<Vec<MetaBody>>,
}

impl Recorder {
    /// Returns the requests since the last call, without their retries.
    fn take(&self) -> (Vec<Read>, Vec<Op>) {
        let (mut reads, mut ops) = (Vec::new(), Vec::new());
        for body in std::mem::take(&mut *self.sent.lock().unwrap()) {
            match body {
                MetaBody::Read(read) if !reads.contains(&read) => reads.push(read),
                MetaBody::Mutate { op, .. }
                    if !matches!(op, Op::GrantRange { .. }) && !ops.contains(&op) =>
                {
                    ops.push(op);
                }
                _ => {}
            }
        }
        (reads, ops)
    }
}

impl Transport for Recorder {
    fn meta(&self, to: &Peer, request: &MetaRequest, wait: Duration) -> Pending<'_, MetaAnswer> {
        self.sent.lock().unwrap().push(request.body.clone());
        self.quic.meta(to, request, wait)
    }

    fn watch(&self, to: &Peer) -> Pending<'_, InvalidationStream> {
        self.quic.watch(to)
    }

    fn data(&self, to: &Peer, request: &DataRequest, wait: Duration) -> Pending<'_, DataReply> {
        self.quic.data(to, request, wait)
    }

    fn write(&self, to: &Peer, header: WriteChunk) -> Pending<'_, WriteStream> {
        self.quic.write(to, header)
    }

    fn read(&self, to: &Peer, header: ReadChunk) -> Pending<'_, ReadStream> {
        self.quic.read(to, header)
    }

    fn redeem<'a>(&'a self, ticket: &'a FileTicket) -> Pending<'a, File> {
        self.quic.redeem(ticket)
    }

    fn connected(&self, to: &Peer) -> bool {
        self.quic.connected(to)
    }

    fn moved(&self, to: &Peer) -> u64 {
        self.quic.moved(to)
    }
}

fn transfer(replace: bool) -> Arc<Transfer> {
    let options = TreeOptions {
        replace,
        ..TreeOptions::default()
    };
    Arc::new(Transfer::new(options, Arc::default()))
}

/// Empty, inline and chunked files, and a symbolic link to every tenth.
fn make_tree(top: &Path) -> Result<()> {
    fs::create_dir_all(top.join("links"))?;
    for number in 0..FILES {
        let contents = format!("{number:04}").repeat([0, 10, 1_000][number % 3]);
        fs::write(top.join(number.to_string()), contents)?;
        if number % 10 == 0 {
            std::os::unix::fs::symlink(
                format!("../{number}"),
                top.join(format!("links/{number}")),
            )?;
        }
    }
    Ok(())
}

fn is_complete(report: &TreeReport) -> bool {
    report.failed.is_empty() && (report.files, report.links) == (FILES as u64, FILES as u64 / 10)
}

async fn trees(client: &Client, recorder: &Recorder, scratch: &Path) -> Result<()> {
    let (local, back) = (scratch.join("tree"), scratch.join("back"));
    make_tree(&local)?;
    let report = put_tree(client, &local, b"/tree", &transfer(true)).await?;
    ensure!(is_complete(&report), "{report:?}");
    let (_, ops) = recorder.take();
    let is_group = |op: &Op| matches!(op, Op::List { ops, .. } if ops.len() > 2);
    ensure!(ops.iter().any(is_group), "no files shared a request");

    let attr = client.stat(b"/tree").await?;
    let report = copy_tree(client, b"/tree", attr, b"/copy", Keep::All, &transfer(true)).await?;
    ensure!(is_complete(&report), "{report:?}");
    let (reads, ops) = recorder.take();
    let requests = reads.len() + ops.len();
    ensure!(requests < FILES / 6, "the copy took {requests} requests");

    // The copy alone must keep the chunks.
    client.unlink(b"/tree/2").await?;
    recorder.take();
    let report = get_tree(client, b"/copy", &back, &transfer(true)).await?;
    ensure!(is_complete(&report), "{report:?}");
    assert_same(&local, &back)?;
    // On a slow machine the extents of some files expire before their turn.
    let (reads, _) = recorder.take();
    ensure!(
        reads.len() < FILES,
        "the download took {} reads",
        reads.len()
    );

    // The one new file is in a group with others that are refused.
    let report = put_tree(client, &local, b"/tree", &transfer(false)).await?;
    ensure!(report.files == 1 && report.failed.len() == FILES - 1 + FILES / 10);
    ensure!(
        report
            .failed
            .iter()
            .all(|(_, error)| error.code == Code::Exists)
    );
    ensure!(client.stat(b"/tree/2").await?.size == 4_000);
    Ok(())
}

async fn single_files(client: &Client, recorder: &Recorder) -> Result<()> {
    let contents = [7; 4_096];
    let publish =
        |path: &'static [u8]| client.publish(path, &contents[..], PublishOptions::default());
    recorder.take();
    publish(b"/tree/links/10").await?;
    let mut found = Vec::new();
    client.read_to(b"/tree/10", &mut found, None, None).await?;
    ensure!(found == contents);
    let (reads, ops) = recorder.take();
    ensure!((reads.len(), ops.len()) == (1, 1), "{reads:?} {ops:?}");

    client.symlink(b"nowhere", b"/dangling").await?;
    let refusals: [(&'static [u8], Code); 4] = [
        (b"/dangling", Code::NotFound),
        (b"/missing/file", Code::NotFound),
        (b"/tree/10/file", Code::NotDirectory),
        (b"/tree", Code::IsDirectory),
    ];
    for (path, code) in refusals {
        let refused = publish(path).await.map_err(|error| error.code);
        ensure!(refused == Err(code), "{}: {refused:?}", path.escape_ascii());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn small_files_take_few_requests_and_keep_their_own_results() -> Result<()> {
    let sandbox = Sandbox::start(3)?;
    let file = ClientFile::load(&sandbox.dev.client_file())?;
    let recorder = Arc::new(Recorder {
        quic: Quic::new(&file)?,
        sent: Mutex::default(),
    });
    let client = Client::connect_over(recorder.clone(), file, Options::default()).await?;
    trees(&client, &recorder, sandbox.scratch.path()).await?;
    single_files(&client, &recorder).await?;
    client.close().await?;
    sandbox.end()
}
