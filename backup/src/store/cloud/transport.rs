//! An HTTP transport whose timeouts measure progress, so that a slow link can take hours for one pack.
//!
//! | Phase | Fails when |
//! | --- | --- |
//! | Sending a body | The peer acknowledges nothing for 30 s (`TCP_USER_TIMEOUT`, which reqwest sets) |
//! | Waiting for the response | The store is silent for the read timeout |
//! | Receiving | No byte arrives for the read timeout |
//!
//! reqwest starts its read timeout when the request begins, so uploads use a client without one and time the second
//! phase here.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use md5::{Digest, Md5};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::{ClientOptions, HeaderValue, PutPayload};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The wait for an upload's response doubles after each timeout, up to this many times.
const DOUBLINGS_MAX: u32 = 4;

/// A request extension that marks an upload. All its attempts share one.
#[derive(Clone)]
pub struct Upload {
    payload: PutPayload,
    timeouts: Arc<AtomicU32>,
}

/// The last piece of a body. The HTTP client drops it once it has passed the whole body to the socket.
struct LastPiece {
    bytes: Bytes,
    _sent: oneshot::Sender<()>,
}

impl AsRef<[u8]> for LastPiece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Upload {
    pub fn new(payload: PutPayload) -> Upload {
        Upload {
            payload,
            timeouts: Arc::default(),
        }
    }

    fn content_md5(&self) -> HeaderValue {
        let mut md5 = Md5::new();
        for piece in &self.payload {
            md5.update(piece);
        }
        let encoded = BASE64_STANDARD.encode(md5.finalize());
        HeaderValue::from_str(&encoded).expect("Base64 is valid in a header")
    }

    /// The body of one attempt, and a channel that closes when it has been sent.
    fn body(&self) -> (PutPayload, oneshot::Receiver<()>) {
        let (sender, sent) = oneshot::channel();
        let mut pieces: Vec<Bytes> = self.payload.iter().cloned().collect();
        pieces.retain(|piece| !piece.is_empty());
        if let Some(bytes) = pieces.pop() {
            pieces.push(Bytes::from_owner(LastPiece {
                bytes,
                _sent: sender,
            }));
        }
        (pieces.into_iter().collect(), sent)
    }
}

/// Builds the transport for `object_store`.
#[derive(Clone, Copy, Debug)]
pub struct Connector {
    pub read_timeout: Option<Duration>,
    /// Whether uploads carry `Content-MD5`, which `object_store` cannot send. S3 accepts it unsigned.
    pub sends_md5: bool,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let reqwest = ReqwestConnector::default();
        let uploads = reqwest.connect(options)?;
        let others = match self.read_timeout {
            Some(timeout) => reqwest.connect(&options.clone().with_read_timeout(timeout))?,
            None => uploads.clone(),
        };
        Ok(HttpClient::new(Transport {
            uploads,
            others,
            settings: *self,
        }))
    }
}

#[derive(Debug)]
struct Transport {
    uploads: HttpClient,
    others: HttpClient,
    settings: Connector,
}

impl Transport {
    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let Some(upload) = request.extensions_mut().remove::<Upload>() else {
            return self.others.execute(request).await;
        };
        if self.settings.sends_md5 {
            request
                .headers_mut()
                .insert("content-md5", upload.content_md5());
        }
        let (body, sent) = upload.body();
        *request.body_mut() = body.into();
        let begun = Instant::now();
        let exchange = async {
            let (head, body) = self.uploads.execute(request).await?.into_parts();
            let body = body.bytes().await?;
            Ok::<_, HttpError>(HttpResponse::from_parts(head, body.into()))
        };
        let silence = async {
            let Some(read_timeout) = self.settings.read_timeout else {
                return std::future::pending::<Duration>().await;
            };
            sent.await.ok();
            // Socket buffers and proxies still hold the end of the body. The slower the link, the longer that takes.
            let doublings = upload.timeouts.load(Ordering::Relaxed).min(DOUBLINGS_MAX);
            let wait = read_timeout.saturating_add(begun.elapsed());
            let wait = wait.saturating_mul(1 << doublings);
            tokio::time::sleep(wait).await;
            wait
        };
        tokio::select! {
            response = exchange => response,
            wait = silence => {
                upload.timeouts.fetch_add(1, Ordering::Relaxed);
                let text = format!("no response {} s after the upload was sent", wait.as_secs());
                let error = io::Error::new(io::ErrorKind::TimedOut, text);
                Err(HttpError::new(HttpErrorKind::Timeout, error))
            }
        }
    }
}

// The signature that `async_trait` generates for this trait.
impl HttpService for Transport {
    fn call<'a, 'future>(
        &'a self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'future>>
    where
        'a: 'future,
        Self: 'future,
    {
        Box::pin(self.send(request))
    }
}
