//! Takes one request from hyper to the pipeline, and its response back.

use super::body::{RequestBody, ResponseBody};
use crate::exchange::{Exchange, Peer};
use crate::gateway::Gateway;
use crate::request::Pipeline;
use http::header::{CONNECTION, EXPECT, HeaderValue};
use http::{Request, Response};
use http_body::Body as _;
use hyper::body::Incoming;
use quarry_monitor::BoxFuture;
use s3s::Body;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tokio::sync::oneshot;

/// The metrics' name for requests that are not authenticated or not implemented.
const OTHER_OPERATION: &str = "Other";

/// Serves the requests of one connection.
#[derive(Clone)]
pub(super) struct Handler {
    pub gateway: Arc<Gateway>,
    pub pipeline: Arc<Pipeline>,
    pub peer: Arc<Peer>,
}

impl hyper::service::Service<Request<Incoming>> for Handler {
    type Response = Response<ResponseBody>;
    type Error = oneshot::error::RecvError;
    type Future = oneshot::Receiver<Response<ResponseBody>>;

    /// The request gets a task of its own, so that a client that disconnects cannot cut an operation off halfway.
    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let (sender, receiver) = oneshot::channel();
        let handler = self.clone();
        let responding: BoxFuture<'static, ()> = Box::pin(async move {
            sender.send(handler.respond(request).await).ok();
        });
        self.gateway.stop.spawn("s3 request", responding);
        receiver
    }
}

impl Handler {
    async fn respond(self, request: Request<Incoming>) -> Response<ResponseBody> {
        let started = Instant::now();
        let exchange = Arc::new(Exchange::new(Arc::clone(&self.peer)));
        // hyper sends no "100 Continue" for an empty body. botocore then misreads the next response on the connection.
        let skips_continue =
            request.headers().contains_key(EXPECT) && request.body().is_end_stream();
        let mut response = Box::pin(self.pipeline.answer(self.wrap(request, &exchange))).await;
        exchange.release_turn();
        // A public download must not be closed in favour of a new connection.
        if response.status().is_success() && exchange.operation.get().is_some() {
            self.peer.slot.establish();
        }

        let id = format!("{:016X}", rand::random::<u64>());
        let headers = response.headers_mut();
        if let Ok(value) = HeaderValue::from_str(&id) {
            headers.insert("x-amz-request-id", value);
        }
        if skips_continue || self.peer.has_unread_body.load(Ordering::Acquire) {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }

        let operation = exchange.operation.get().copied().unwrap_or(OTHER_OPERATION);
        let status = response.status();
        tracing::debug!(peer = %self.peer.address, %id, operation, %status, "answered an S3 request");
        let has_failed = status.is_client_error() || status.is_server_error();
        let error = has_failed.then(|| status.as_str().to_owned());
        self.gateway
            .metrics
            .requests
            .observe(operation, started.elapsed(), error);
        response.map(|body| ResponseBody::new(body, self.gateway, exchange))
    }

    fn wrap(&self, request: Request<Incoming>, exchange: &Arc<Exchange>) -> Request<Body> {
        let (mut head, body) = request.into_parts();
        head.extensions.insert(Arc::clone(exchange));
        let body = RequestBody::new(body, &head.headers, Arc::clone(&self.gateway), &self.peer);
        Request::from_parts(head, Body::http_body(body))
    }
}
