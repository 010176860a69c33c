//! Creates the users and directories that Hadoop jobs need in a development cluster, and starts its gateway.

use crate::server::Stopped;
use anyhow::{Context as _, Result};
use quarry_admin::user_ids;
use quarry_client::{Client, ClientFile, Options};
use quarry_common::Code;
use quarry_common::wire::meta::account::GATEWAY_GROUP;
use quarry_common::wire::meta::{SetAttr, User};
use quarry_hdfs::{Config, Network, Server, Simple};
use std::net::SocketAddr;
use std::time::Duration;

/// The user whose certificate the gateway holds.
const GATEWAY_USER: &str = "hdfs-gateway";

/// The user that unknown names act as.
const JOB_USER: &str = "hadoop";

/// Takes the place of [`JOB_USER`] if that is an admin, as it is when the local account has that name.
const OTHER_JOB_USER: &str = "hadoop-jobs";

/// How long the gateway may delay the cluster's stop. It cannot finish while the metaservers are killed or paused.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the gateway. Returns its address, and a future that stops it when awaited.
///
/// # Errors
/// The port is in use, or the cluster is below feature level 2.
pub async fn start(admin: ClientFile, listen: SocketAddr) -> Result<(SocketAddr, Stopped)> {
    let admin = Client::connect_with(admin, Options::default()).await?;
    let prepared = prepare(&admin).await;
    admin.close().await?;
    let (file, job_user) = prepared.context("cannot prepare the cluster for --hdfs")?;

    let client = Client::connect_with(file, Options::default()).await?;
    let mut config = Config::default();
    config.listen = listen;
    config.simple_superusers = true;
    config.simple = Some(Simple {
        networks: Network::loopback(),
        fallback_user: Some(job_user),
    });
    let server = Server::start(client.clone(), config).await;
    let server = server.with_context(|| format!("cannot start --hdfs {}", listen.port()))?;
    let address = server.local_address();
    let stop = async move {
        server.shutdown().await;
        client.close().await.ok();
    };
    let stop = async move {
        if tokio::time::timeout(STOP_TIMEOUT, stop).await.is_err() {
            tracing::warn!("the HDFS gateway did not stop in time");
        }
    };
    Ok((address, Box::pin(stop)))
}

/// Returns the gateway's client file and the name of the user that jobs run as.
async fn prepare(admin: &Client) -> Result<(ClientFile, String)> {
    let accounts = admin.accounts().await?;
    let name = match accounts.user(JOB_USER) {
        Some(user) if user.admin => OTHER_JOB_USER,
        _ => JOB_USER,
    };
    let (job_user, is_new) = match accounts.user(name) {
        Some(user) => (user.clone(), false),
        None => (add_user(admin, name, &[]).await?.0, true),
    };
    // The gateway's user is added last, so an interrupted set-up is repeated, but later changes are kept.
    let is_set_up = accounts.user(GATEWAY_USER).is_some();
    if is_new || !is_set_up {
        make_directories(admin, &job_user).await?;
    }
    let file = if is_set_up {
        admin.renew_user(GATEWAY_USER).await?
    } else {
        let groups = [GATEWAY_GROUP.to_owned()];
        add_user(admin, GATEWAY_USER, &groups).await?.1
    };
    Ok((file, job_user.name))
}

async fn add_user(admin: &Client, name: &str, groups: &[String]) -> Result<(User, ClientFile)> {
    let accounts = admin.accounts().await?;
    let uid = user_ids::default_uid(&accounts, name, None);
    let user = User {
        name: name.to_owned(),
        uid,
        gids: vec![user_ids::default_gid(&accounts, name, uid)?],
        admin: false,
    };
    let file = admin.add_user_to_groups(user.clone(), groups).await?;
    Ok((user, file))
}

/// Gives `/` to `owner`, and creates `/tmp` and `/user` with mode 1777 unless they exist.
async fn make_directories(admin: &Client, owner: &User) -> Result<()> {
    let owned = || SetAttr {
        uid: Some(owner.uid),
        gid: owner.gids.first().copied(),
        ..SetAttr::default()
    };
    admin.set_attr(b"/", true, owned()).await?;
    for path in ["/tmp", "/user"] {
        match admin.mkdir(path.as_bytes(), 0o1777_u16).await {
            Ok(made) => {
                admin.set_attr_inode(made.inode, owned()).await?;
            }
            Err(error) if error.code == Code::Exists => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
