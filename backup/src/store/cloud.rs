//! A store in Amazon S3 or a compatible service, Google Cloud Storage, or Azure Blob Storage.
//!
//! ```text
//! settings    the environment variables, and the client built from them
//! transport   timeouts that measure progress rather than total time
//! failure     what an error means, and what the user can do about it
//! retry       whether and when to repeat a request
//! ```
//!
//! The `object_store` crate does not retry here: it gives up on a conditional write whose connection was reset and on
//! transient errors with status 400, and it retries status 501. The tests run against a mock of S3 and against moto.

mod failure;
#[cfg(test)]
mod mock;
mod retry;
mod settings;
#[cfg(test)]
mod tests;
mod transport;

use super::outage::OutageDetector;
use super::{Object, Pending, Store};
use crate::repository::CONFIGURATIONS;
use bytes::Bytes;
use failure::{Class, Failure, Operation};
use object_store::path::Path;
use object_store::{
    GetOptions, GetRange, ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload,
};
use quarry_common::error::{Code, Error, Result};
use quarry_common::repository::Address;
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use retry::{RETRY_FOR, Retry};
use settings::{Settings, Workaround};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;
use transport::Upload;

/// A folder of an object store.
pub struct Cloud {
    /// The settings and the client built from them. Both change when the store turns out to need a workaround.
    client: Mutex<(Settings, Arc<dyn ObjectStore>)>,
    has_answered: AtomicBool,
    lacks_conditional_put: AtomicBool,
    outage_detector: OutageDetector,
    /// The folder as it is spelled, and percent-encoded as releases before 0.5.0 stored it.
    folders: [Path; 2],
    /// Whether the repository is in the second of those.
    is_encoded: OnceLock<bool>,
    url: String,
}

/// The part of an object that has arrived, so that an interrupted download can resume.
#[derive(Default)]
struct Download {
    bytes: Vec<u8>,
    /// The object's ETag and the range that is still missing.
    rest: Option<(String, Range<u64>)>,
}

impl Cloud {
    /// The folder at `s3://BUCKET/FOLDER`, `gs://BUCKET/FOLDER` or `az://CONTAINER/FOLDER`, configured by the service's
    /// environment variables.
    ///
    /// # Errors
    /// `Configuration`: a variable is missing or invalid.
    pub fn new(url: &str) -> Result<Cloud> {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Cloud::with_variables(url, variables)
    }

    fn with_variables(
        url: &str,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Cloud> {
        let settings = Settings::new(url, variables).map_err(|error| error.context(url))?;
        let client = settings.connect().map_err(|error| error.context(url))?;
        let Address::Cloud { folder, .. } = Address::parse(url) else {
            return Err(Error::new(
                Code::Configuration,
                format!("{url}: not the URL of an object store"),
            ));
        };
        let folder = String::from_utf8_lossy(&folder);
        let encoded = Path::from(&*folder);
        Ok(Cloud {
            client: Mutex::new((settings, client)),
            has_answered: AtomicBool::new(false),
            lacks_conditional_put: AtomicBool::new(false),
            outage_detector: OutageDetector::default(),
            folders: [Path::parse(&folder).unwrap_or(encoded.clone()), encoded],
            is_encoded: OnceLock::new(),
            url: url.trim_end_matches('/').to_owned(),
        })
    }

    fn remote(&self) -> Arc<dyn ObjectStore> {
        lock(&self.client).1.clone()
    }

    fn path(&self, name: &str) -> Path {
        self.path_in(self.is_encoded.get() == Some(&true), name)
    }

    fn path_in(&self, is_encoded: bool, name: &str) -> Path {
        self.folders[usize::from(is_encoded)]
            .parts()
            .chain(Path::from(name).parts())
            .collect()
    }

    /// Whether an earlier release has created the repository under another name.
    async fn find_encoded(&self) -> Result<bool> {
        if self.folders[0] == self.folders[1] {
            return Ok(false);
        }
        for name in CONFIGURATIONS {
            match self.read_at(self.path_in(true, name), name, None).await {
                // A policy may grant access to the real folder only.
                Err(error) if matches!(error.code, Code::NotFound | Code::AccessDenied) => {}
                read => return read.map(|_| true),
            }
        }
        Ok(false)
    }

    /// Waits for `operation` with all its retries, and warns once if the store stops responding.
    async fn watch<T>(&self, operation: impl Future<Output = Result<T>>) -> Result<T> {
        let operation = async {
            if self.is_encoded.get().is_none() {
                let found = Box::pin(self.find_encoded()).await?;
                self.is_encoded.get_or_init(|| found);
            }
            operation.await
        };
        let probe = || async {
            let remote = self.remote();
            let path = self.path("any");
            match remote.head(&path).await {
                Ok(_) => true,
                Err(error) => !Failure::of(&error, Operation::Read).is_transient(),
            }
        };
        let report = || {
            let minutes = RETRY_FOR.as_secs() / 60;
            let url = &self.url;
            tracing::warn!("{url} is not responding: retrying for up to {minutes} minutes");
        };
        self.outage_detector.wait(operation, probe, report).await
    }

    /// Handles the result of one attempt. Returns `Ok(None)`, after a delay, if the request is to be repeated.
    async fn settle<T>(
        &self,
        operation: Operation,
        result: object_store::Result<T>,
        retry: &mut Retry,
    ) -> std::result::Result<Option<T>, Failure> {
        let result = result.map_err(|error| Failure::of(&error, operation));
        if result.as_ref().err().is_none_or(Failure::is_from_store) {
            self.has_answered.store(true, Ordering::Relaxed);
        }
        if !result.as_ref().is_err_and(Failure::is_transient) {
            self.outage_detector.handle_answer();
        }
        let failure = match result {
            Ok(value) => return Ok(Some(value)),
            Err(failure) => failure,
        };
        if let Some(workaround) = retry.next_workaround(failure.workarounds(operation))
            && self.adapt(workaround)
        {
            return Ok(None);
        }
        let has_answered = self.has_answered.load(Ordering::Relaxed);
        let jitter = rand::random_range(0.5..1.0);
        match retry.next_delay(failure.class, has_answered, Instant::now()) {
            Some(delay) => {
                tracing::info!("{}: {}: retrying", self.url, failure.cause);
                tokio::time::sleep(delay.mul_f64(jitter)).await;
                Ok(None)
            }
            None => Err(failure),
        }
    }

    /// Applies a workaround to all later requests. Returns false if this store cannot use it.
    fn adapt(&self, workaround: Workaround) -> bool {
        let mut client = lock(&self.client);
        let Some(settings) = client.0.with(workaround) else {
            return false;
        };
        if settings != client.0 {
            let Ok(remote) = settings.connect() else {
                return false;
            };
            *client = (settings, remote);
        }
        true
    }

    fn failed(&self, name: &str, failure: Failure) -> Error {
        failure.into_error(&format!("{}/{name}", self.url), name)
    }

    async fn upload(
        &self,
        name: &str,
        payload: &PutPayload,
        operation: Operation,
    ) -> std::result::Result<(), Failure> {
        let path = self.path(name);
        let upload = Upload::new(payload.clone());
        let mut retry = Retry::new(Instant::now());
        loop {
            let mut options = PutOptions::default();
            if operation == Operation::Create {
                options.mode = PutMode::Create;
            }
            options.extensions.insert(upload.clone());
            let remote = self.remote();
            let stored = remote.put_opts(&path, payload.clone(), options).await;
            if self.settle(operation, stored, &mut retry).await?.is_some() {
                return Ok(());
            }
        }
    }

    async fn replace(&self, name: &str, payload: PutPayload) -> Result<()> {
        let Err(failure) = self.upload(name, &payload, Operation::Write).await else {
            return Ok(());
        };
        // A write-once bucket refuses to replace an object, even with a retry of the request that stored it.
        if matches!(failure.class, Class::Retained | Class::Denied)
            && let Ok(stored) = self.read(name, None).await
        {
            if stored == Bytes::from(payload) {
                return Ok(());
            }
            return Err(self.failed(name, failure.retained()));
        }
        Err(self.failed(name, failure))
    }

    /// If the response to an earlier attempt was lost, this fails with `Exists`, and the caller compares the contents.
    async fn create_new(&self, name: &str, bytes: Bytes) -> Result<()> {
        // Some stores ignore the condition. Without this check, fencing a finished run would erase its manifest there.
        match self.read(name, None).await {
            Err(error) if error.code == Code::NotFound => {}
            Err(error) => return Err(error),
            Ok(_) => {
                let text = format!("{}/{name}: already exists", self.url);
                return Err(Error::new(Code::Exists, text));
            }
        }
        let payload = PutPayload::from(bytes);
        if !self.lacks_conditional_put.load(Ordering::Relaxed) {
            match self.upload(name, &payload, Operation::Create).await {
                Err(failure) if failure.class == Class::Unsupported => {
                    self.lacks_conditional_put.store(true, Ordering::Relaxed);
                }
                created => return created.map_err(|failure| self.failed(name, failure)),
            }
        }
        // Two concurrent creates can both succeed here. That needs a run that was silent for a day to commit at the
        // moment when a prune fences it.
        self.replace(name, payload).await
    }

    async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        if range.as_ref().is_some_and(Range::is_empty) {
            return Ok(Bytes::new());
        }
        self.read_at(self.path(name), name, range).await
    }

    async fn read_at(&self, path: Path, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let mut download = Download::default();
        let mut retry = Retry::new(Instant::now());
        let mut furthest = 0;
        loop {
            let received = download.resume(self.remote(), &path, range.clone()).await;
            if download.bytes.len() > furthest {
                furthest = download.bytes.len();
                retry = Retry::new(Instant::now());
            }
            match self.settle(Operation::Read, received, &mut retry).await {
                Ok(Some(true)) => return Ok(download.bytes.into()),
                Ok(Some(false) | None) => {}
                Err(failure) if failure.class == Class::PastEnd => return Ok(Bytes::new()),
                Err(failure) => return Err(self.failed(name, failure)),
            }
        }
    }

    async fn objects(&self, folder: &str) -> Result<Vec<Object>> {
        let path = self.path(folder);
        let mut retry = Retry::new(Instant::now());
        let listed = loop {
            let remote = self.remote();
            let listed = remote.list_with_delimiter(Some(&path)).await;
            match self.settle(Operation::List, listed, &mut retry).await {
                Ok(Some(listed)) => break listed,
                Ok(None) => {}
                Err(failure) => return Err(self.failed(folder, failure)),
            }
        };
        let objects = listed.objects.into_iter().filter_map(|object| {
            Some(Object {
                name: object.location.filename()?.to_owned(),
                len: object.size,
                modified: Nanos(object.last_modified.timestamp_nanos_opt()?),
            })
        });
        Ok(objects.collect())
    }

    async fn delete(&self, name: &str) -> Result<()> {
        let path = self.path(name);
        let mut retry = Retry::new(Instant::now());
        loop {
            let remote = self.remote();
            let deleted = remote.delete(&path).await;
            match self.settle(Operation::Delete, deleted, &mut retry).await {
                Ok(Some(())) => return Ok(()),
                Ok(None) => {}
                Err(failure) if failure.class == Class::NotFound => return Ok(()),
                Err(failure) => return Err(self.failed(name, failure)),
            }
        }
    }
}

impl Download {
    /// Requests the missing bytes. Returns false if the object was replaced meanwhile, and the download must restart.
    async fn resume(
        &mut self,
        remote: Arc<dyn ObjectStore>,
        path: &Path,
        range: Option<Range<u64>>,
    ) -> object_store::Result<bool> {
        let rest = self.rest.clone().filter(|(_, rest)| !rest.is_empty());
        let range = rest.as_ref().map(|(_, rest)| rest.clone()).or(range);
        let options = GetOptions {
            range: range.map(GetRange::Bounded),
            ..GetOptions::default()
        };
        let result = remote.get_opts(path, options).await?;
        let etag = result.meta.e_tag.clone();
        match rest {
            Some((expected, _)) if etag.as_ref() != Some(&expected) => {
                *self = Download::default();
                return Ok(false);
            }
            Some(_) => {}
            None => {
                let len = result.range.end - result.range.start;
                self.bytes = Vec::with_capacity(len as usize);
            }
        }
        self.rest = etag.map(|etag| (etag, result.range.clone()));
        let mut body = result.into_stream();
        loop {
            let next = std::future::poll_fn(|context| body.as_mut().poll_next(context));
            let Some(piece) = next.await.transpose()? else {
                return Ok(true);
            };
            self.bytes.extend_from_slice(&piece);
            if let Some((_, rest)) = &mut self.rest {
                rest.start += piece.len() as u64;
            }
        }
    }
}

impl Store for Cloud {
    fn put<'a>(&'a self, name: &'a str, pieces: Vec<Bytes>) -> Pending<'a, ()> {
        Box::pin(self.watch(self.replace(name, pieces.into_iter().collect())))
    }

    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Pending<'a, ()> {
        Box::pin(self.watch(self.create_new(name, bytes)))
    }

    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> Pending<'a, Bytes> {
        Box::pin(self.watch(self.read(name, range)))
    }

    fn list<'a>(&'a self, folder: &'a str) -> Pending<'a, Vec<Object>> {
        Box::pin(self.watch(self.objects(folder)))
    }

    fn remove<'a>(&'a self, name: &'a str) -> Pending<'a, ()> {
        Box::pin(self.watch(self.delete(name)))
    }

    fn can_archive(&self) -> bool {
        true
    }
}
