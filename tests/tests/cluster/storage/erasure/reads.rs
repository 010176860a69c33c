//! A client reads fragments directly, and decodes around those that are missing, corrupt or slow.

use anyhow::{Context, Result, ensure};
use quarry_client::transport::quic::Quic;
use quarry_client::transport::tcp::ReadTransport;
use quarry_client::transport::{
    InvalidationStream, Peer, Pending, ReadStream, Transport, WriteStream,
};
use quarry_client::{Client, ClientFile, Options, Reader};
use quarry_common::erasure::{CELL_LEN, FragmentIndex};
use quarry_common::wire::data::fragment::FragmentRequest;
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk, WriteChunk};
use quarry_common::wire::meta::{FileRange, MetaAnswer, MetaRequest};
use quarry_common::{Code, Error, checksum};
use quarry_tests::cluster::Sandbox;
use quarry_tests::erasure::{self, CONVERTIBLE_LEN};
use std::fs::File;
use std::future::{pending, ready};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const PATH: &str = "/cold/a";
const CELL: usize = CELL_LEN as usize;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    Missing,
    Hangs,
    /// Short reads return wrong bytes with matching block CRCs.
    Corrupt,
    /// Long reads are not supported, as with a transport that predates fragments.
    Unsupported,
}

/// Injects a fault for each fragment, and records what the client asks for.
struct Faulty {
    quic: Quic,
    faults: [Fault; 4],
    /// The fragment of each read, or `None` for a read of the original bytes.
    asked: Mutex<Vec<Option<u8>>>,
}

impl Faulty {
    fn inject<'a, T: Send + 'a>(
        &'a self,
        index: FragmentIndex,
        real: Pending<'a, T>,
    ) -> Pending<'a, T> {
        self.asked.lock().unwrap().push(Some(index.0));
        match self.faults[index.position()] {
            Fault::Missing => Box::pin(ready(Err(Error::new(Code::ChunkMissing, "injected")))),
            Fault::Hangs => Box::pin(pending()),
            Fault::None | Fault::Corrupt | Fault::Unsupported => real,
        }
    }

    fn take_asked(&self) -> Vec<Option<u8>> {
        std::mem::take(&mut *self.asked.lock().unwrap())
    }
}

impl Transport for Faulty {
    fn meta(&self, to: &Peer, request: &MetaRequest, wait: Duration) -> Pending<'_, MetaAnswer> {
        self.quic.meta(to, request, wait)
    }

    fn watch(&self, to: &Peer) -> Pending<'_, InvalidationStream> {
        self.quic.watch(to)
    }

    fn data(&self, to: &Peer, request: &DataRequest, wait: Duration) -> Pending<'_, DataReply> {
        let real = self.quic.data(to, request, wait);
        let DataRequest::Fragment(FragmentRequest::Read(_, index)) = request else {
            return real;
        };
        let is_corrupt = self.faults[index.position()] == Fault::Corrupt;
        let replying = self.inject(*index, real);
        Box::pin(async move {
            let mut reply = replying.await?;
            if let (DataReply::Data { crcs, data, .. }, true) = (&mut reply, is_corrupt) {
                *data = data.iter().map(|byte| byte ^ 1).collect();
                *crcs = checksum::blocks(data);
            }
            Ok(reply)
        })
    }

    fn write(&self, to: &Peer, header: WriteChunk) -> Pending<'_, WriteStream> {
        self.quic.write(to, header)
    }

    fn read(&self, to: &Peer, header: ReadChunk) -> Pending<'_, ReadStream> {
        self.asked.lock().unwrap().push(None);
        self.quic.read(to, header)
    }

    fn read_fragment(
        &self,
        to: &Peer,
        header: ReadChunk,
        index: FragmentIndex,
    ) -> Pending<'_, ReadStream> {
        match self.faults[index.position()] {
            Fault::Unsupported => Box::pin(ready(Err(Error::new(Code::NotSupported, "injected")))),
            _ => self.inject(index, self.quic.read_fragment(to, header, index)),
        }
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

/// A client with its own faults.
struct Probe<'a> {
    client: Client,
    transport: Arc<Faulty>,
    contents: &'a [u8],
}

impl<'a> Probe<'a> {
    async fn connect(
        file: &ClientFile,
        over: ReadTransport,
        faults: [Fault; 4],
        contents: &'a [u8],
    ) -> Result<Probe<'a>> {
        let transport = Arc::new(Faulty {
            quic: Quic::new(file)?.with_read_transport(over),
            faults,
            asked: Mutex::default(),
        });
        let client =
            Client::connect_over(transport.clone(), file.clone(), Options::default()).await?;
        Ok(Probe {
            client,
            transport,
            contents,
        })
    }

    /// Reads a range, which must fail or give the right bytes.
    async fn read(&self, offset: usize, len: usize) -> quarry_common::Result<()> {
        let inode = self.client.stat(PATH.as_bytes()).await?.inode;
        let reader = Arc::new(Reader::new(self.client.clone(), inode, PATH.to_owned())?);
        let bytes = reader.read_at(offset as u64, len).await?;
        let faults = self.transport.faults;
        assert!(
            bytes == self.contents[offset..offset + len],
            "{len} bytes at {offset} with {faults:?}"
        );
        Ok(())
    }

    async fn read_short_and_long(&self) -> quarry_common::Result<()> {
        self.read(CELL + 5, CELL).await?;
        self.read(3, self.contents.len() - 3).await
    }
}

async fn check_healthy(probe: &Probe<'_>) -> Result<()> {
    probe.read(3 * CELL + 7, 100).await?;
    ensure!(
        probe.transport.take_asked()[0] == Some(1),
        "a small read starts on the disk with its bytes"
    );
    probe.read_short_and_long().await?;
    let asked = probe.transport.take_asked();
    ensure!(
        !asked.contains(&None),
        "a dataserver decoded for the client"
    );
    Ok(())
}

async fn check_locations(client: &Client) -> Result<()> {
    let range = FileRange {
        inode: client.stat(PATH.as_bytes()).await?.inode,
        offset: 0,
        len: 1 << 20,
    };
    let hosts = client
        .locations(&[range])
        .await?
        .pop()
        .context("a range")??;
    let shares: Vec<u64> = hosts.iter().map(|host| host.bytes).collect();
    ensure!(shares == [1 << 19; 2], "{hosts:?}");
    Ok(())
}

#[test]
fn a_client_reads_fragments_directly_and_decodes_around_faults() -> Result<()> {
    use Fault::{Corrupt, Hangs, Missing, None as Good, Unsupported};
    let sandbox = Sandbox::start(4)?;
    let file = ClientFile::load(&sandbox.dev.client_file())?;
    let contents = erasure::content(1, CONVERTIBLE_LEN);
    let runtime = tokio::runtime::Runtime::new()?;
    let connect = |over, faults| Probe::connect(&file, over, faults, &contents);
    // The map of this client does not have the erasure pool.
    let early = runtime.block_on(connect(ReadTransport::Quic, [Good; 4]))?;
    erasure::convert_files(&sandbox.dev, "2+2", &[("a", &contents[..])])?;
    runtime.block_on(async {
        check_healthy(&early).await?;
        check_healthy(&connect(ReadTransport::Tcp, [Good; 4]).await?).await?;
        check_locations(&early.client).await?;
        drop(early);
        for faults in [
            [Missing, Missing, Good, Good],
            [Corrupt, Good, Corrupt, Good],
            [Good, Hangs, Missing, Good],
            [Unsupported; 4],
        ] {
            let probe = connect(ReadTransport::Auto, faults).await?;
            let read = probe.read_short_and_long().await;
            read.with_context(|| format!("{faults:?}"))?;
        }
        let probe = connect(ReadTransport::Auto, [Missing, Good, Corrupt, Missing]).await?;
        let error = probe
            .read(0, 100)
            .await
            .err()
            .context("a read with three fragments lost")?;
        ensure!(
            error.code == Code::Io && error.text.contains(PATH),
            "{error}"
        );
        anyhow::Ok(())
    })?;
    sandbox.end()
}
