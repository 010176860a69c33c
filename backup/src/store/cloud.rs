//! A store in Amazon S3 or a compatible service, Google Cloud Storage, or Azure Blob Storage.
//!
//! Credentials, region and endpoint come from each service's usual environment variables (`AWS_ACCESS_KEY_ID`,
//! `AWS_ENDPOINT_URL`, `GOOGLE_SERVICE_ACCOUNT`, `AZURE_STORAGE_ACCOUNT_NAME` and so on). The tests run against moto.
//! Azurite 3.35 and fake-gcs-server were tried outside the test suite in December 2026.

use super::outage::OutageDetector;
use super::{Object, Pending, Store};
use bytes::Bytes;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientOptions, GetOptions, GetRange, ObjectStore, ObjectStoreExt, PutMode,
    PutOptions, PutPayload, RetryConfig,
};
use quarry_common::error::{Code, Error, Result};
use quarry_common::time::Nanos;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Request timeout: the time to upload a pack over the slowest practical link.
const REQUEST_MAX: Duration = Duration::from_secs(300);

/// How long a failed request is retried, if the store has responded before.
const RETRY_FOR: Duration = Duration::from_secs(600);

/// Retries before the store's first response. After these few seconds, its address is assumed to be wrong.
const FIRST_RETRIES: usize = 6;

/// Retries after the first response: high enough that `RETRY_FOR` ends them first.
const RETRIES: usize = 1_000;

/// Base of the exponential backoff.
const LONGER: f64 = 3.0;

/// The instance metadata service, which `object_store` queries when no credentials are configured.
const INSTANCE_METADATA_ADDRESS: &str = "169.254.169.254";

fn boxed(store: impl ObjectStore) -> Box<dyn ObjectStore> {
    Box::new(store)
}

/// Builds a client from the URL and the environment.
fn connect(url: &str, retry: RetryConfig) -> object_store::Result<Box<dyn ObjectStore>> {
    let options = ClientOptions::new().with_timeout(REQUEST_MAX);
    match url.split_once("://").unwrap_or_default().0 {
        "gs" => GoogleCloudStorageBuilder::from_env()
            .with_client_options(with_http(options, "GOOGLE_BASE"))
            .with_retry(retry)
            .with_url(url)
            .build()
            .map(boxed),
        "az" => MicrosoftAzureBuilder::from_env()
            .with_client_options(with_http(options, "AZURE_ENDPOINT"))
            .with_retry(retry)
            .with_url(url)
            .build()
            .map(boxed),
        _ => AmazonS3Builder::from_env()
            .with_client_options(with_http(options, "AWS_ENDPOINT"))
            .with_retry(retry)
            .with_url(url)
            .build()
            .map(boxed),
    }
}

/// Maps an object store error to an error code.
fn code(error: &object_store::Error) -> Code {
    use object_store::Error as Of;
    match error {
        Of::NotFound { .. } => Code::NotFound,
        Of::AlreadyExists { .. } | Of::Precondition { .. } => Code::Exists,
        Of::PermissionDenied { .. } | Of::Unauthenticated { .. } => Code::AccessDenied,
        _ => Code::Unreachable,
    }
}

fn is_answer<T>(answer: &object_store::Result<T>) -> bool {
    !answer
        .as_ref()
        .is_err_and(|error| code(error) == Code::Unreachable)
}

/// A folder of an object store.
pub struct Cloud {
    /// Clients with the retry policies for before and after the first response.
    stores: [Box<dyn ObjectStore>; 2],
    has_answered: AtomicBool,
    outage_detector: OutageDetector,
    folder: String,
    url: String,
}

impl Cloud {
    /// The folder at `s3://BUCKET/FOLDER`, `gs://BUCKET/FOLDER` or `az://CONTAINER/FOLDER`.
    ///
    /// # Errors
    /// `Configuration`: the environment does not say how to reach it.
    pub fn new(url: &str) -> Result<Cloud> {
        let refused =
            |error: object_store::Error| Error::new(Code::Configuration, format!("{url}: {error}"));
        let (_, rest) = url.split_once("://").unwrap_or_default();
        let (_, folder) = rest.split_once('/').unwrap_or_default();
        let store = |max_retries| {
            let retry = RetryConfig {
                max_retries,
                retry_timeout: RETRY_FOR,
                backoff: BackoffConfig {
                    base: LONGER,
                    ..BackoffConfig::default()
                },
            };
            connect(url, retry).map_err(refused)
        };
        Ok(Cloud {
            stores: [store(FIRST_RETRIES)?, store(RETRIES)?],
            has_answered: AtomicBool::new(false),
            outage_detector: OutageDetector::default(),
            folder: folder.trim_matches('/').to_owned(),
            url: url.trim_end_matches('/').to_owned(),
        })
    }

    fn remote(&self) -> &dyn ObjectStore {
        &*self.stores[usize::from(self.has_answered.load(Ordering::Relaxed))]
    }

    /// Waits for an answer, and says so if that is in vain.
    async fn wait<T>(
        &self,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> object_store::Result<T> {
        // That there is no such object is an answer as well.
        let probe = || async {
            let path = self.path("any");
            is_answer(&self.stores[0].head(&path).await)
        };
        let report = || {
            let minutes = RETRY_FOR.as_secs() / 60;
            let url = &self.url;
            tracing::warn!("{url} is not responding: retrying for up to {minutes} minutes");
        };
        let answer = self.outage_detector.wait(request, probe, report).await;
        if is_answer(&answer) {
            self.outage_detector.handle_answer();
        }
        answer
    }

    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.folder))
    }

    fn failed(&self, name: &str, error: object_store::Error) -> Error {
        let mut text = format!("{}/{name}: {error}", self.url);
        if text.contains(INSTANCE_METADATA_ADDRESS) {
            text.push_str(
                " (no credentials found in the environment: set for example AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, \
                 GOOGLE_SERVICE_ACCOUNT, or AZURE_STORAGE_ACCOUNT_KEY)",
            );
        }
        Error::new(code(&error), text).with_source(error)
    }

    async fn store(&self, name: &str, payload: PutPayload, mode: PutMode) -> Result<()> {
        let options = PutOptions {
            mode,
            ..PutOptions::default()
        };
        let path = self.path(name);
        let stored = self.remote().put_opts(&path, payload, options);
        let stored = self.wait(stored).await;
        stored.map(drop).map_err(|error| self.failed(name, error))
    }

    async fn create_new(&self, name: &str, bytes: Bytes) -> Result<()> {
        let path = self.path(name);
        let options = PutOptions {
            mode: PutMode::Create,
            ..PutOptions::default()
        };
        let created = self.remote().put_opts(&path, bytes.clone().into(), options);
        match self.wait(created).await {
            // A store that cannot refuse. Two who create one name at once are then both told that they did: that is a run that
            // wakes up after a day in the moment in which a prune ends it.
            Err(object_store::Error::NotImplemented { .. }) => {
                match self.wait(self.remote().head(&path)).await {
                    Ok(_) => {
                        let text = format!("{}/{name}: already exists", self.url);
                        Err(Error::new(Code::Exists, text))
                    }
                    Err(object_store::Error::NotFound { .. }) => {
                        self.store(name, bytes.into(), PutMode::Overwrite).await
                    }
                    Err(error) => Err(self.failed(name, error)),
                }
            }
            created => created.map(drop).map_err(|error| self.failed(name, error)),
        }
    }

    async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        if range.as_ref().is_some_and(Range::is_empty) {
            return Ok(Bytes::new());
        }
        let options = GetOptions {
            range: range.map(GetRange::Bounded),
            ..GetOptions::default()
        };
        let read = async {
            self.remote()
                .get_opts(&self.path(name), options)
                .await?
                .bytes()
                .await
        };
        let read = self.wait(read).await;
        // Whoever uses a repository reads its configuration first.
        if read.is_ok() {
            self.has_answered.store(true, Ordering::Relaxed);
        }
        read.map_err(|error| self.failed(name, error))
    }

    async fn objects(&self, folder: &str) -> Result<Vec<Object>> {
        let path = self.path(folder);
        let listed = self.remote().list_with_delimiter(Some(&path));
        let listed = self
            .wait(listed)
            .await
            .map_err(|error| self.failed(folder, error))?;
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
        match self.wait(self.remote().delete(&path)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => deleted.map_err(|error| self.failed(name, error)),
        }
    }
}

/// Allows plain HTTP if the configured endpoint uses it.
fn with_http(options: ClientOptions, variable: &str) -> ClientOptions {
    let given = |name: String| std::env::var(name).is_ok_and(|url| url.starts_with("http://"));
    let is_http = given(variable.to_owned()) || given(format!("{variable}_URL"));
    options.with_allow_http(is_http)
}

impl Store for Cloud {
    fn put<'a>(&'a self, name: &'a str, pieces: Vec<Bytes>) -> Pending<'a, ()> {
        let payload = pieces.into_iter().collect();
        Box::pin(self.store(name, payload, PutMode::Overwrite))
    }

    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Pending<'a, ()> {
        Box::pin(self.create_new(name, bytes))
    }

    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> Pending<'a, Bytes> {
        Box::pin(self.read(name, range))
    }

    fn list<'a>(&'a self, folder: &'a str) -> Pending<'a, Vec<Object>> {
        Box::pin(self.objects(folder))
    }

    fn remove<'a>(&'a self, name: &'a str) -> Pending<'a, ()> {
        Box::pin(self.delete(name))
    }
}
