//! Files that are modified while they are downloaded, uploaded or copied.

use super::*;
use quarry_client::transport::{
    InvalidationStream, Peer, Pending, ReadStream, Transport, WriteStream,
};
use quarry_client::{ClientFile, Keep, MetaAddress, Options, copy_file, copy_tree};
use quarry_common::ids::{ClusterId, FileOffset, InodeId, RequestNumber, ServerId, SessionId};
use quarry_common::ids::{ShardId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk, WriteChunk};
use quarry_common::wire::meta::{
    CloneRange, ExtentPage, ExtentSource, MetaAnswer, MetaBody, MetaReply, MetaRequest, NewExtent,
    Op, Read, ReadReply, SetAttr, Source, View,
};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

const GIB: u64 = 1 << 30;

/// The first inode that a cluster creates. Later ones follow consecutively.
const FIRST: InodeId = InodeId(3);

type Before = dyn Fn(&Fake, &MetaBody) + Send + Sync;

/// A cluster that supports clones, and runs another client's change just before it serves a request.
struct Meanwhile {
    fake: Fake,
    before: Box<Before>,
}

impl Meanwhile {
    async fn client(before: impl Fn(&Fake, &MetaBody) + Send + Sync + 'static) -> (Fake, Client) {
        let fake = Fake::new(3);
        let meanwhile = Meanwhile {
            fake: fake.clone(),
            before: Box::new(before),
        };
        let file = ClientFile {
            cluster: ClusterId([1; 16]),
            metaservers: vec![MetaAddress {
                id: ServerId(1),
                address: "meta".into(),
            }],
            identity: String::new(),
            user: "tester".into(),
        };
        let client = Client::connect_over(Arc::new(meanwhile), file, Options::default());
        (fake, client.await.unwrap())
    }
}

impl Transport for Meanwhile {
    fn meta(&self, to: &Peer, request: &MetaRequest, wait: Duration) -> Pending<'_, MetaAnswer> {
        (self.before)(&self.fake, &request.body);
        let mut request = request.clone();
        if let MetaBody::Mutate { op, .. } = &mut request.body {
            share(&self.fake, op);
        }
        self.fake.meta(to, &request, wait)
    }

    fn watch(&self, to: &Peer) -> Pending<'_, InvalidationStream> {
        self.fake.watch(to)
    }

    fn data(&self, to: &Peer, request: &DataRequest, wait: Duration) -> Pending<'_, DataReply> {
        self.fake.data(to, request, wait)
    }

    fn write(&self, to: &Peer, header: WriteChunk) -> Pending<'_, WriteStream> {
        self.fake.write(to, header)
    }

    fn read(&self, to: &Peer, header: ReadChunk) -> Pending<'_, ReadStream> {
        self.fake.read(to, header)
    }

    fn redeem<'a>(&'a self, ticket: &'a FileTicket) -> Pending<'a, File> {
        self.fake.redeem(ticket)
    }

    fn connected(&self, to: &Peer) -> bool {
        self.fake.connected(to)
    }

    fn moved(&self, to: &Peer) -> u64 {
        self.fake.moved(to)
    }
}

fn ask(fake: &Fake, body: MetaBody) -> MetaReply {
    let request = MetaRequest {
        shard: ShardId::default(),
        seen: Version(0),
        act_as: None,
        opened: Vec::new(),
        body,
    };
    fake.state().answer(request).unwrap().result.unwrap()
}

/// Applies a change as another client.
fn change(fake: &Fake, op: Op) {
    static NUMBER: AtomicU64 = AtomicU64::new(1);
    let number = RequestNumber(NUMBER.fetch_add(1, Ordering::Relaxed));
    let mutate = MetaBody::Mutate {
        session: SessionId(u64::MAX),
        number,
        answered_below: number,
        op,
    };
    ask(fake, mutate);
}

/// Writes a short text at an offset of a file, and sets its time.
fn write(fake: &Fake, inode: InodeId, at: u64, text: &str) {
    let extent = NewExtent {
        offset: FileOffset(at),
        len: text.len() as u64,
        source: Source::Inline(text.into()),
    };
    let write = Op::CommitExtents {
        inode,
        extents: vec![extent],
        receipts: Vec::new(),
        size: None,
        mtime: Some(Nanos::from_parts(5, 0)),
    };
    change(fake, write);
}

fn extents(fake: &Fake, inode: InodeId) -> ExtentPage {
    let read = Read::Extents {
        view: View::Live,
        inode,
        offset: FileOffset(0),
        len: u64::MAX,
    };
    match ask(fake, MetaBody::Read(read)) {
        MetaReply::Read(ReadReply::Extents(page)) => page,
        other => panic!("{other:?}"),
    }
}

/// Turns each clone into a write of the short texts that its range holds now.
fn share(fake: &Fake, op: &mut Op) {
    if let Op::List { ops, .. } = op {
        ops.iter_mut().for_each(|op| share(fake, op));
    }
    let Op::Clone(CloneRange {
        from,
        from_offset,
        len,
        to,
        ..
    }) = op
    else {
        return;
    };
    let page = extents(fake, *from);
    let end = page.size.min(from_offset.0.saturating_add(*len));
    let mut shared = Vec::new();
    for extent in page.extents {
        let ExtentSource::Inline(bytes) = extent.source else {
            panic!("only short texts are shared here");
        };
        if (from_offset.0..end).contains(&extent.offset.0) {
            let len = extent.len.min(end - extent.offset.0);
            shared.push(NewExtent {
                offset: extent.offset,
                len,
                source: Source::Inline(bytes[..len as usize].to_vec()),
            });
        }
    }
    *op = Op::CommitExtents {
        inode: *to,
        extents: shared,
        receipts: Vec::new(),
        size: Some(end),
        mtime: None,
    };
}

/// Whether a request contains a matching operation.
fn does(body: &MetaBody, is_it: impl Fn(&Op) -> bool) -> bool {
    match body {
        MetaBody::Mutate {
            op: Op::List { ops, .. },
            ..
        } => ops.iter().any(is_it),
        MetaBody::Mutate { op, .. } => is_it(op),
        _ => false,
    }
}

/// Whether a request fetches a file's extents from an offset in this range.
fn reads(body: &MetaBody, from: std::ops::Range<u64>) -> bool {
    matches!(body, MetaBody::Read(Read::Extents { offset, .. }) if from.contains(&offset.0))
}

/// Whether a request continues a copy.
fn goes_on(body: &MetaBody) -> bool {
    does(
        body,
        |op| matches!(op, Op::Clone(range) if range.from_offset.0 > 0),
    )
}

/// Returns a client, and files that are modified just before the first matching request.
async fn written_before(is_it: fn(&MetaBody) -> bool) -> Client {
    let done = AtomicU64::new(0);
    let (_, client) = Meanwhile::client(move |fake, body| {
        if is_it(body) && done.fetch_add(1, Ordering::Relaxed) == 0 {
            for (after, text) in [(1, "longer"), (2, "longer than before")] {
                write(fake, InodeId(FIRST.0 + after), 0, text);
            }
        }
    })
    .await;
    let tree = client.mkdir(b"/tree", 0o755).await.unwrap();
    assert_eq!(tree.inode, FIRST);
    for (name, text) in [("a", ""), ("b", "short")] {
        publish(&client, format!("/tree/{name}").as_bytes(), text.as_bytes()).await;
    }
    client
}

#[tokio::test]
async fn files_that_were_written_to_since_they_were_listed_are_fetched_as_they_are_now() {
    let client = written_before(|body| reads(body, 0..1)).await;
    let folder = tempfile::tempdir().unwrap();
    let report = fetch_tree(&client, b"/tree", folder.path()).await;
    assert_eq!((failed(&report), report.files), (vec![], 2));
    for (name, text) in [("a", "longer"), ("b", "longer than before")] {
        let path = folder.path().join(name);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
        let written_at = path.metadata().unwrap().mtime();
        assert_eq!(written_at, 5, "the time is that of the bytes");
    }
}

#[tokio::test]
async fn files_that_were_written_to_since_they_were_listed_are_copied_as_they_are_now() {
    let is_begun = |body: &MetaBody| does(body, |op| matches!(op, Op::CreateUnnamed { .. }));
    let client = written_before(is_begun).await;
    let attr = client.stat(b"/tree").await.unwrap();
    let transfer = transfer(TreeOptions::default());
    let copied = copy_tree(&client, b"/tree", attr, b"/copy", Keep::All, &transfer).await;
    let report = copied.unwrap();
    assert_eq!((failed(&report), report.files), (vec![], 2));
    for (name, text) in [("a", "longer"), ("b", "longer than before")] {
        let path = format!("/copy/{name}");
        let mut copy = Vec::new();
        let read = client.read_to(path.as_bytes(), &mut copy, None, None).await;
        read.unwrap();
        assert_eq!(copy, text.as_bytes());
        let copy = client.stat(path.as_bytes()).await.unwrap();
        assert_eq!(copy.mtime, Nanos::from_parts(5, 0));
    }
}

/// The offset of a long file's second part, far beyond the first window of extents.
const SECOND: u64 = 20 * GIB;

/// A file with a text at its beginning and one far away.
async fn long_file(fake: &Fake, client: &Client, text: &str) -> InodeId {
    publish(client, b"/file", text.as_bytes()).await;
    let inode = client.stat(b"/file").await.unwrap().inode;
    write(fake, inode, SECOND, text);
    inode
}

fn parts(local: &Path) -> [u8; 2] {
    let file = File::open(local).unwrap();
    [0, SECOND].map(|at| {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        byte[0]
    })
}

/// A client, and a file whose two parts are modified this many times while it is read or copied.
async fn busy(times: u64) -> Client {
    let done = AtomicU64::new(0);
    let (fake, client) = Meanwhile::client(move |fake, body| {
        let is_between = reads(body, GIB..SECOND) || goes_on(body);
        if is_between && done.fetch_add(1, Ordering::Relaxed) < times {
            let text = done.load(Ordering::Relaxed).to_string();
            write(fake, FIRST, 0, &text);
            write(fake, FIRST, SECOND, &text);
        }
    })
    .await;
    assert_eq!(long_file(&fake, &client, "0").await, FIRST);
    client
}

#[tokio::test]
async fn a_file_that_is_written_to_while_it_is_fetched_is_no_mixture() {
    let client = busy(1).await;
    let folder = tempfile::tempdir().unwrap();
    let local = folder.path().join("file");
    let len = fetch(&client, b"/file", &local).await.unwrap();
    assert_eq!((len, parts(&local)), (SECOND + 1, *b"11"));
}

#[tokio::test]
async fn a_file_that_keeps_changing_is_downloaded_as_read_and_reported() {
    let client = busy(u64::MAX).await;
    let folder = tempfile::tempdir().unwrap();
    let local = folder.path().join("file");
    let error = fetch(&client, b"/file", &local).await.unwrap_err();
    assert_eq!(error.code, Code::Busy, "{error}");
    assert!(
        error.text.contains("file: changed while it was read"),
        "{error}"
    );
    assert_eq!(local.metadata().unwrap().len(), SECOND + 1);
    let report = fetch_tree(&client, b"/", &folder.path().join("tree")).await;
    assert_eq!(failed(&report), [("/file".into(), Code::Busy)]);
    assert!(folder.path().join("tree/file").exists());
}

/// The log grows by one byte between each stat and the following read.
#[tokio::test]
async fn a_log_that_is_read_at_once_is_whole_though_it_grows_all_the_time() {
    let len = AtomicU64::new(1);
    let (_, client) = Meanwhile::client(move |fake, body| {
        if reads(body, 0..1) {
            let at = len.fetch_add(1, Ordering::Relaxed);
            write(fake, FIRST, at, "x");
        }
    })
    .await;
    publish(&client, b"/log", b"x").await;
    let folder = tempfile::tempdir().unwrap();
    for local in [folder.path().join("log"), "/dev/null".into()] {
        let len = fetch(&client, b"/log", &local).await.unwrap();
        assert_eq!(len, client.stat(b"/log").await.unwrap().size);
    }
    let log = std::fs::read(folder.path().join("log")).unwrap();
    assert!(log.len() > 1 && log.iter().all(|byte| *byte == b'x'));
}

async fn copy(client: &Client) -> quarry_common::Result<u64> {
    let attr = client.stat(b"/file").await?;
    let keep = Keep::Permissions { mask: 0 };
    let transfer = transfer(TreeOptions::default());
    copy_file(client, b"/file", attr, b"/copy", keep, false, &transfer).await?;
    Ok(client.stat(b"/copy").await?.size)
}

#[tokio::test]
async fn a_long_file_that_is_written_to_while_it_is_copied_is_no_mixture() {
    let client = busy(1).await;
    assert_eq!(copy(&client).await.unwrap(), SECOND + 1);
    for at in [0, SECOND] {
        let mut byte = Vec::new();
        let read = client.read_to(b"/copy", &mut byte, Some(at..at + 1), None);
        read.await.unwrap();
        assert_eq!(byte, b"1", "{at}");
    }
    let client = busy(u64::MAX).await;
    let error = copy(&client).await.unwrap_err();
    assert_eq!(error.code, Code::Busy, "{error}");
    assert!(error.text.contains("take a snapshot"), "{error}");
    let there = client.stat(b"/copy").await.unwrap_err();
    assert_eq!(there.code, Code::NotFound);
}

#[tokio::test]
async fn a_long_file_that_becomes_short_while_it_is_copied_has_a_short_copy() {
    let (fake, client) = Meanwhile::client(|fake, body| {
        if goes_on(body) {
            let set = SetAttr {
                size: Some(3),
                ..SetAttr::default()
            };
            change(fake, Op::SetAttr { inode: FIRST, set });
        }
    })
    .await;
    long_file(&fake, &client, "0").await;
    assert_eq!(copy(&client).await.unwrap(), 3);
}

#[tokio::test]
async fn a_long_log_is_copied_though_it_grows_all_the_time() {
    let len = AtomicU64::new(SECOND + 1);
    let (fake, client) = Meanwhile::client(move |fake, body| {
        if goes_on(body) {
            let at = len.fetch_add(1, Ordering::Relaxed);
            write(fake, FIRST, at, "x");
        }
    })
    .await;
    long_file(&fake, &client, "x").await;
    assert_eq!(copy(&client).await.unwrap(), SECOND + 1);
}
