//! `quarry csi`: the three processes of the Kubernetes driver.

use crate::context::runtime::{readiness, service};
use crate::context::{Context, connect};
use crate::parse::path::RemotePath;
use anyhow::{Context as _, Result};
use quarry_client::{ClientFile, Options};
use quarry_csi::{Mounter, Node, Service, Store};
use serde_json::json;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use tokio::net::UnixListener;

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
    },
    /// Run this machine's mounts, so that they outlive 'quarry csi node'
    Mounter {
        /// Unix socket to listen on
        #[arg(long, value_name = "SOCKET", value_parser = socket)]
        endpoint: PathBuf,
    },
}

fn socket(text: &str) -> Result<PathBuf, &'static str> {
    match text.trim().trim_start_matches("unix://") {
        path if path.starts_with('/') => Ok(path.into()),
        _ => Err("expected an absolute path, or unix:///PATH"),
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
    readiness::announce(&match context.json {
        true => format!("{}\n", json!({ "ready": true, "url": url })),
        false => format!("ready: {url}\n"),
    });
}

impl Csi {
    /// Serves until SIGTERM or Ctrl-C.
    ///
    /// # Errors
    /// A socket is in use, the cluster is unreachable, or the user is not a superuser of the root.
    pub fn run(self, context: &Context) -> Result<()> {
        let found = ClientFile::find(context.cluster.as_deref())?;
        service::run(async move |stopped| {
            let (driver, node, register) = match self.part {
                Part::Controller(driver) => (driver, None, None),
                Part::Node {
                    driver,
                    node_id: id,
                    mounter,
                    register,
                } => (driver, Some(Node { id, mounter }), register),
                Part::Mounter { endpoint } => {
                    let listener = listen(&endpoint)?;
                    let mounter = Mounter {
                        program: std::env::current_exe()?,
                        client_file: found.0,
                    };
                    announce(context, &endpoint);
                    mounter.serve(listener, stopped).await;
                    return Ok(());
                }
            };
            let root = RemotePath::parse(&driver.root)?;
            let serve = async {
                let store =
                    Store::open(connect(found, Options::default()).await?, root.bytes()).await?;
                let endpoint = listen(&driver.endpoint)?;
                let registry = register.as_deref().map(listen).transpose()?;
                announce(context, &driver.endpoint);
                Service::new(driver.name, driver.endpoint, store, node)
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
