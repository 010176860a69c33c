//! Serves gRPC, and routes each call to its handler.

use crate::error::{Failure, Result};
use crate::node::Node;
use crate::store::Store;
use crate::{controller, exclusive, identity, node, registration, socket};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use quarry_common::sync::lock;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tonic::{Code, Status};

type Request = http::Request<Incoming>;
type Response = http::Response<tonic::body::Body>;

/// The controller, or the plugin of one node.
pub struct Service {
    pub(crate) name: String,
    pub(crate) endpoint: PathBuf,
    store: Arc<OnceLock<Store>>,
    pub(crate) node_gone: Option<String>,
    pub(crate) node: Option<Node>,
    busy: Mutex<BTreeSet<String>>,
}

/// Keeps other calls away from a volume or a snapshot until it is dropped.
pub(crate) struct Reservation<'a>(&'a Service, String);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        lock(&self.0.busy).remove(&self.1);
    }
}

impl Service {
    /// Creates the plugin of `node`, or without one the controller. It registers `endpoint` with the kubelet.
    pub fn new(name: String, endpoint: PathBuf, store: Store, node: Option<Node>) -> Service {
        Service::starting(name, endpoint, Arc::new(store.into()), node)
    }

    /// Like [`Service::new`], for a service that is not ready until `store` is set.
    #[doc(hidden)]
    pub fn starting(
        name: String,
        endpoint: PathBuf,
        store: Arc<OnceLock<Store>>,
        node: Option<Node>,
    ) -> Service {
        Service {
            name,
            endpoint,
            store,
            node_gone: None,
            node,
            busy: Mutex::default(),
        }
    }

    /// Serves until the future is dropped. `registry` is the socket by which the kubelet finds a node's plugin.
    pub async fn serve(self, endpoint: UnixListener, registry: Option<UnixListener>) {
        let service = Arc::new(self);
        // The set ends the task together with this future.
        let mut tasks = tokio::task::JoinSet::new();
        let own = Arc::clone(&service);
        tasks.spawn(async move { exclusive::release_leftovers(&own).await });

        loop {
            tokio::select! {

                stream = socket::accept(&endpoint) => spawn_connection(&service, Box::new(stream)),
                Some(stream) = async { Some(socket::accept(registry.as_ref()?).await) } => {
                    spawn_connection(&service, Box::new(registration::repaired(stream)));
                }
            }
        }
    }

    /// Sets the shell command that succeeds if the node `$1` is switched off.
    #[doc(hidden)]
    pub fn with_node_gone(self, node_gone: Option<String>) -> Service {
        Service { node_gone, ..self }
    }

    pub(crate) fn store(&self) -> Result<&Store> {
        let text = "the driver is waiting for the cluster: its log has the reason";
        (self.store.get()).ok_or_else(|| Failure(Code::Unavailable, text.to_owned()))
    }

    pub(crate) fn reserve(&self, kind: &str, id: &str) -> Result<Reservation<'_>> {
        let name = format!("{kind} '{}'", id.escape_debug());
        if lock(&self.busy).insert(name.clone()) {
            Ok(Reservation(self, name))
        } else {
            Err(Failure(
                Code::Aborted,
                format!("another operation on {name} is in progress"),
            ))
        }
    }
}

/// Lets the HTTP/2 server be compiled once for both kinds of connections.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

fn spawn_connection(service: &Arc<Service>, stream: Box<dyn Stream>) {
    let service = Arc::clone(service);
    let stream = TokioIo::new(stream);
    // A call has its own task, so that a long clone goes on after its caller has timed out.
    let answer = hyper::service::service_fn(move |request| {
        tokio::spawn(route(Arc::clone(&service), request))
    });
    tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(stream, answer));
}

async fn route(service: Arc<Service>, request: Request) -> Response {
    macro_rules! routes {
        ($($method:pat => $handler:path,)*) => {
            match (request.uri().path().rsplit('.').next().unwrap_or_default(), &service.node) {
                $($method => Box::pin(unary(request, |message| Box::pin($handler(&service, message)))).await,)*
                _ => Status::unimplemented(request.uri().path()).into_http(),
            }
        };
    }
    routes! {
        ("Identity/GetPluginInfo", _) => identity::info,
        ("Identity/GetPluginCapabilities", _) => identity::plugin_capabilities,
        ("Identity/Probe", _) => identity::probe,
        ("Controller/ControllerGetCapabilities", _) => identity::controller_capabilities,
        ("Controller/CreateVolume", None) => controller::create_volume,
        ("Controller/DeleteVolume", None) => controller::delete_volume,
        ("Controller/ValidateVolumeCapabilities", None) => controller::validate,
        ("Controller/ListVolumes", None) => controller::list_volumes,
        ("Controller/GetCapacity", None) => controller::capacity,
        ("Controller/ControllerExpandVolume", None) => controller::expand,
        ("Controller/CreateSnapshot", None) => controller::create_snapshot,
        ("Controller/DeleteSnapshot", None) => controller::delete_snapshot,
        ("Controller/ListSnapshots", None) => controller::list_snapshots,
        ("/Registration", Some(_)) => registration::answer,
        ("Node/NodeGetCapabilities", _) => identity::node_capabilities,
        ("Node/NodeGetInfo", Some(_)) => node::info,
        ("Node/NodeStageVolume", Some(_)) => node::stage,
        ("Node/NodeUnstageVolume", Some(_)) => node::unstage,
        ("Node/NodePublishVolume", Some(_)) => node::publish,
        ("Node/NodeUnpublishVolume", Some(_)) => node::unpublish,
        ("Node/NodeGetVolumeStats", Some(_)) => node::statistics,
    }
}

async fn unary<In, Out, Work>(request: Request, handler: impl Fn(In) -> Work) -> Response
where
    In: Message + Default + 'static,
    Out: Message + 'static,
    Work: Future<Output = Result<Out>>,
{
    let method = &request.uri().path().to_owned();
    let call = tower::service_fn(|request: tonic::Request<In>| {
        let work = handler(request.into_inner());
        async move {
            work.await
                .map(tonic::Response::new)
                .map_err(|Failure(code, text)| {
                    tracing::warn!("{method}: {text}");
                    Status::new(code, text)
                })
        }
    });
    tonic::server::Grpc::new(tonic_prost::ProstCodec::default())
        .unary(call, request)
        .await
}
