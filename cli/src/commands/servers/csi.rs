//! `quarry csi`: the three processes of the Kubernetes driver.

use crate::context::runtime::{readiness, service};
use crate::context::{Context, connect};
use crate::parse::path::RemotePath;
use anyhow::{Context as _, Result};
use quarry_client::{ClientFile, Options};
use quarry_csi::{MounterService, MounterSettings, Node, Service, Store};
use serde_json::json;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::UnixListener;

/// The pause between the controller's attempts to open its directory.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Run a part of the Kubernetes (CSI) driver
///
/// The Helm chart starts all three. They need the client file of a superuser of
/// the directory with the volumes: see 'quarry user superuser'.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Csi {
    #[command(subcommand)]
    part: Part,
}

#[derive(Debug, clap::Args)]
struct Driver {
    /// Unix socket to listen on
    #[arg(long, value_name = "SOCKET", value_parser = socket)]
    endpoint: PathBuf,
    /// Directory of the cluster that holds the volumes
    #[arg(long, value_name = "DIR", default_value = "/kubernetes")]
    root: OsString,
    /// Name of the driver in storage classes
    #[arg(long, default_value = "quarry", value_parser = driver_name)]
    name: String,
}

#[derive(Debug, clap::Subcommand)]
enum Part {
    /// Create, expand, snapshot, clone and delete volumes
    Controller(Driver),
    /// Make volumes available to the pods of this machine
    Node {
        #[command(flatten)]
        driver: Driver,
        /// Name of this node in Kubernetes
        #[arg(long, value_name = "NAME")]
        node_id: String,
        /// Socket of 'quarry csi mounter'
        #[arg(long, value_name = "SOCKET", value_parser = socket)]
        mounter: PathBuf,
        /// Register with the kubelet through this socket in its directory plugins_registry
        #[arg(long, value_name = "SOCKET", value_parser = socket)]
        register: Option<PathBuf>,
        /// Shell command that succeeds if the node $1 is switched off, so that its ReadWriteOnce volumes may move here
        #[arg(long, value_name = "COMMAND")]
        node_gone: Option<String>,
    },
    /// Start this machine's mounts, and take over those of the previous mounter
    Mounter {
        /// Unix socket to listen on
        #[arg(long, value_name = "SOCKET", value_parser = socket)]
        endpoint: PathBuf,
        /// The machine's /sys/fs/cgroup, so that mounts can outlive this container
        #[arg(long, value_name = "DIR")]
        cgroups: Option<PathBuf>,
        /// Write 'ready' to this file once all mounts are taken over, or else the reason
        #[arg(long, value_name = "FILE")]
        status_file: Option<PathBuf>,
        /// End a mount after this long with neither a mounter nor its cluster [default: 10m]
        #[arg(long, value_name = "DURATION", value_parser = orphan_timeout)]
        orphan_timeout: Option<Duration>,
    },
}

fn socket(text: &str) -> Result<PathBuf, &'static str> {
    match text.trim().trim_start_matches("unix://") {
        path if path.starts_with('/') => Ok(path.into()),
        _ => Err("expected an absolute path, or unix:///PATH"),
    }
}

fn orphan_timeout(text: &str) -> Result<Duration, String> {
    match crate::parse::value::duration(text)? {
        limit if (1..=365 * 86_400).contains(&limit.as_secs()) => Ok(limit),
        _ => Err("expected between 1s and 365d".to_owned()),
    }
}

fn driver_name(text: &str) -> Result<String, &'static str> {
    let is_word =
        |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric());
    match text.trim() {
        name if name.len() <= 63 && name.split(['.', '-']).all(is_word) => Ok(name.to_owned()),
        _ => Err("expected a DNS name of at most 63 characters"),
    }
}

fn listen(path: &Path) -> Result<UnixListener> {
    quarry_csi::listen(path).with_context(|| format!("cannot listen on {}", path.display()))
}

fn announce(context: &Context, endpoint: &Path) {
    let url = format!("unix://{}", endpoint.display());
    readiness::announce(&if context.json {
        format!("{}\n", json!({ "ready": true, "url": url }))
    } else {
        format!("ready: {url}\n")
    });
}

/// Waits until the cluster, the user and the directory `root` exist.
async fn wait_for_store(context: &Context, root: &[u8]) -> Result<Store> {
    loop {
        let found = ClientFile::find(context.cluster.as_deref())?;
        let reason = match connect(found, Options::default()).await {
            Err(error) => crate::error::text(&error),
            Ok(client) => match Store::open(client.clone(), root).await {
                Ok(store) => return Ok(store),
                Err(error) if client.user().await.is_ok_and(|user| user.admin) => {
                    return Err(error.into());
                }
                Err(error) => {
                    client.close().await?;
                    error.to_string()
                }
            },
        };
        tracing::warn!("not ready: {reason}");
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// Listens at once: the sidecars wait for readiness without limit, but only 30 s for the socket.
async fn run_controller(context: &Context, driver: Driver, root: &[u8]) -> Result<()> {
    let listener = listen(&driver.endpoint)?;
    let store = Arc::new(OnceLock::new());
    let service = Service::starting(
        driver.name,
        driver.endpoint.clone(),
        Arc::clone(&store),
        None,
    );
    let open = async {
        let opened = wait_for_store(context, root).await?;
        store.get_or_init(|| opened);
        announce(context, &driver.endpoint);
        std::future::pending::<Result<()>>().await
    };
    tokio::select! {
        failed = Box::pin(open) => failed,
        () = service.serve(listener, None) => Ok(()),
    }
}

impl Csi {
    /// Serves until SIGTERM or Ctrl-C.
    ///
    /// # Errors
    /// A socket is in use, the cluster is unreachable, or the user is not a superuser of the root.
    pub fn run(self, context: &Context) -> Result<()> {
        let found = ClientFile::find(context.cluster.as_deref())?;
        service::run(async move |stopped| {
            let (driver, node, register, node_gone) = match self.part {
                Part::Controller(driver) => (driver, None, None, None),
                Part::Node {
                    driver,
                    node_id: id,
                    mounter,
                    register,
                    node_gone,
                } => (driver, Some(Node { id, mounter }), register, node_gone),
                Part::Mounter {
                    endpoint,
                    cgroups,
                    status_file,
                    orphan_timeout,
                } => {
                    let settings = MounterSettings {
                        program: std::env::current_exe()?,
                        client_file: found.0,
                        endpoint: endpoint.clone(),
                        cgroups,
                        status_file,
                        orphan_timeout,
                    };
                    let failed = || format!("cannot listen on {}", endpoint.display());
                    let mounter = MounterService::listen(settings).with_context(failed)?;
                    announce(context, &endpoint);
                    return mounter.serve(stopped).await.with_context(failed);
                }
            };
            let root = RemotePath::parse(&driver.root)?;
            let serve = async {
                if node.is_none() {
                    return run_controller(context, driver, root.bytes()).await;
                }
                let store =
                    Store::open(connect(found, Options::default()).await?, root.bytes()).await?;
                let endpoint = listen(&driver.endpoint)?;
                let registry = register.as_deref().map(listen).transpose()?;
                announce(context, &driver.endpoint);
                Service::new(driver.name, driver.endpoint, store, node)
                    .with_node_gone(node_gone)
                    .serve(endpoint, registry)
                    .await;
                Ok(())
            };
            // Kubernetes repeats every call that is cut short.
            tokio::select! {
                ended = Box::pin(serve) => ended,
                () = stopped => {
                    register.map(std::fs::remove_file).transpose().ok();
                    Ok(())
                }
            }
        })
    }
}
