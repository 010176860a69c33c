//! Atomic counters. A counter is a regular file with one decimal number, to which the metaserver adds.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::meta::{expect_reply, unexpected};
use quarry_common::counter;
use quarry_common::error::{Code, Result};
use quarry_common::ids::{FileOffset, InodeId, Version};
use quarry_common::wire::meta::{
    Expectation, ExtentPage, ExtentSource, NewExtent, NewMode, Op, Outcome, Read, ReadReply,
    Source, Step, Transaction,
};

/// One version of a counter's file.
struct CounterFile {
    inode: InodeId,
    data_version: Version,
    contents: Vec<u8>,
}

/// The contents of a file, if all of its extents are inline.
fn inline_contents(page: &ExtentPage) -> Option<Vec<u8>> {
    let mut contents = vec![0; page.size as usize];
    for extent in &page.extents {
        let ExtentSource::Inline(bytes) = &extent.source else {
            return None;
        };
        let places = contents.iter_mut().skip(extent.offset.0 as usize);
        places.zip(bytes).for_each(|(place, byte)| *place = *byte);
    }
    Some(contents)
}

impl Client {
    /// Adds `amount` to the counter at `path` and returns the new value. A missing counter is created with the
    /// permissions `mode`, and starts at 0.
    ///
    /// The addition is atomic and is applied exactly once, also across retries and failovers. It takes one request,
    /// however many clients add at the same time.
    ///
    /// ```no_run
    /// # async fn example(client: &quarry_client::Client) -> quarry_common::Result<()> {
    /// let id = client.counter_add(b"/jobs/next-id", 1, 0o644).await?;
    /// assert!(client.counter_get(b"/jobs/next-id").await? >= id);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - `Invalid` or `IsDirectory` if `path` is not a counter, and `OutOfRange` if the sum does not fit.
    /// - `AccessDenied` unless the caller may read and write the file.
    /// - `NotSupported` while the cluster is at feature level 1.
    /// - `UnknownOutcome` if no reply arrived in time. After any other error the counter is unchanged.
    pub async fn counter_add(
        &self,
        path: &[u8],
        amount: i64,
        mode: impl Into<NewMode>,
    ) -> Result<i64> {
        self.context.check_writable()?;
        self.begin(path)?;
        let add = Step::Add {
            path: path.to_vec(),
            amount,
            mode: mode.into(),
        };
        let transaction = Transaction {
            steps: vec![add],
            ..Transaction::default()
        };
        let value = match self.transact(None, &transaction).await {
            Ok(Outcome::Committed { counters, .. }) => {
                let value = counters.first().copied();
                value.ok_or_else(|| unexpected("the value of a counter"))
            }
            Ok(Outcome::Aborted { error, .. }) | Err(error) => Err(error),
        };
        value.map_err(|error| error.context(shown(path)))
    }

    /// Returns the value of the counter at `path`. It includes every addition that has returned before the call.
    ///
    /// # Errors
    /// `NotFound`, `AccessDenied`; `Invalid` or `IsDirectory` if `path` is not a counter.
    pub async fn counter_get(&self, path: &[u8]) -> Result<i64> {
        let read = self.read_counter(path).await;
        let value = read.and_then(|file| counter::decode(&file.contents));
        value.map_err(|error| error.context(shown(path)))
    }

    /// Reads one version of a counter's contents.
    async fn read_counter(&self, path: &[u8]) -> Result<CounterFile> {
        loop {
            let inode = self.stat(path).await?.inode;
            let read = Read::Extents {
                view: self.view(),
                inode,
                offset: FileOffset(0),
                len: counter::LEN_MAX,
            };
            let reply = self.read(read).await?;
            let page = expect_reply!(reply, ReadReply::Extents(page) => page, "extents")?;
            if page.size > counter::LEN_MAX {
                return Err(counter::not_a_counter());
            }
            let data_version = page.data_version;
            let file = |contents: Vec<u8>| CounterFile {
                inode,
                data_version,
                contents,
            };
            if let Some(contents) = inline_contents(&page) {
                return Ok(file(contents));
            }
            let mut contents = Vec::new();
            self.read_to(path, &mut contents, Some(0..page.size), None)
                .await?;
            let now = self.stat(path).await?;
            if (now.inode, now.data_version) == (inode, data_version) {
                return Ok(file(contents));
            }
        }
    }

    /// Writes a counter's bytes again so that they are inline, where the metaserver can read them. They are in a chunk
    /// if the file was cut or cloned from a longer one.
    pub(in crate::client) async fn store_counter_inline(&self, path: &[u8]) -> Result<()> {
        let CounterFile {
            inode,
            data_version,
            contents,
        } = self.read_counter(path).await?;
        counter::decode(&contents)?;
        let extent = (!contents.is_empty()).then_some(NewExtent {
            offset: FileOffset(0),
            len: contents.len() as u64,
            source: Source::Inline(contents),
        });
        let write = Op::CommitExtents {
            inode,
            extents: extent.into_iter().collect(),
            receipts: Vec::new(),
            size: None,
            mtime: None,
        };
        let list = Op::List {
            expectations: vec![Expectation::Data {
                inode,
                data_version,
            }],
            ops: vec![write],
        };
        match self.mutate(list).await {
            Err(error) if error.code != Code::Changed => Err(error),
            _ => Ok(()),
        }
    }
}
