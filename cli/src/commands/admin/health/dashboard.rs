//! `quarry dashboard`: asks the metaservers for a link that logs the calling user in to the web dashboard.

use crate::context::{Context, interruptible};
use anyhow::{Result, anyhow, bail};
use base64::Engine;
use quarry_client::transport::quic::Quic;
use quarry_client::transport::{Peer, Transport};
use quarry_client::{ClientFile, ProbeResult, QuorumProbe, Role};
use quarry_common::Error;
use quarry_common::ids::{ServerId, ShardId, Version};
use quarry_common::note;
use quarry_common::time::rounded;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::dashboard::{DashboardOp, DashboardReply, Link};
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply, MetaRequest};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// The metaserver has just answered a probe, and creates a link from memory.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Print a link that logs you in to the web dashboard
///
/// The link works once, within five minutes. The dashboard shows only what you may
/// read, and changes nothing. This also works while the cluster has no leader.
/// A metaserver serves the dashboard if it has the setting dashboard_listen.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Dashboard {
    /// Use the dashboard of this metaserver [default: the first one that responds]
    #[arg(long, value_name = "ID", value_parser = crate::parse::id::metaserver)]
    server: Option<ServerId>,
    /// Print the certificate of the cluster's CA instead, with which a browser or curl can verify the dashboard
    #[arg(long, conflicts_with = "server")]
    print_ca: bool,
}

impl Dashboard {
    /// Runs the command.
    ///
    /// # Errors
    /// No metaserver that responds serves a dashboard.
    pub async fn run(self, context: &Context) -> Result<()> {
        let found = ClientFile::find(context.cluster.as_deref())?;
        let file = &found.1;
        if self.print_ca {
            let pem = to_pem(file.identity()?.authority());
            return if context.json {
                context.print_json(&json!({ "certificate": pem }))
            } else {
                context.print(&pem)
            };
        }
        #[cfg(feature = "servers")]
        if let Some((url, user)) = quarry_deploy::dev::running_dashboard(&found.0, file.cluster) {
            let object = json!({
                "url": url, "user": user, "metaserver": null, "expires_in_seconds": null, "fingerprint": null,
            });
            return if context.json {
                context.print_json(&object)
            } else {
                context.print(&format!("{url}\n"))
            };
        }
        let (server, link) = interruptible(Box::pin(first_link(file, self.server))).await?;
        let user = file.identity()?.name().id().to_owned();
        if context.json {
            return context.print_json(&json!({
                "url": link.url,
                "user": user,
                "metaserver": server,
                "expires_in_seconds": link.valid_for.as_secs(),
                "fingerprint": link.fingerprint,
            }));
        }
        context.print(&format!("{}\n", link.url))?;
        note!(
            "This link logs in as {user}. It works once, within {}.",
            rounded(link.valid_for)
        );
        if link.is_issued_by_cluster {
            note!(
                "If your browser warns about the certificate, check that it has this SHA-256 fingerprint:\n  {}",
                link.fingerprint
            );
        }
        Ok(())
    }
}

/// Asks the metaservers in turn, first those that know a leader.
async fn first_link(file: &ClientFile, wanted: Option<ServerId>) -> Result<(ServerId, Link)> {
    if let Some(error) = file.unfit_at(std::time::SystemTime::now()) {
        return Err(error.into());
    }
    let transport: Arc<dyn Transport> = Arc::new(Quic::new(file)?);
    let listed = file.metaservers.iter();
    let listed = listed.map(|server| Peer::from((server.id, server.address.clone())));
    let QuorumProbe(mut found) = QuorumProbe::over(Arc::clone(&transport), listed.collect()).await;
    found.retain(|result| !result.is_removed && wanted.is_none_or(|id| id == result.server));
    if let (Some(id), true) = (wanted, found.is_empty()) {
        bail!("there is no metaserver {id}: 'quarry metaserver status' lists them");
    }
    found.sort_by_key(|result| !matches!(result.says, Role::Leads | Role::Follows(Some(_))));
    let mut reasons = String::new();
    let mut has_none = false;
    for result in found {
        let server = result.server;
        let reason = match ask(&*transport, result).await {
            Ok(Some(link)) => return Ok((server, link)),
            Ok(None) => {
                has_none = true;
                "its dashboard is off".to_owned()
            }
            Err(error) => error.text,
        };
        reasons.push_str(&format!("\n  metaserver {server}: {reason}"));
    }
    let remedy = if has_none {
        ": restart a metaserver with --dashboard-listen :7443 (for a development cluster, \
                 'quarry dev --detach' prints the address)"
    } else {
        ""
    };
    Err(anyhow!("no dashboard is available{remedy}{reasons}"))
}

async fn ask(transport: &dyn Transport, probed: ProbeResult) -> Result<Option<Link>, Error> {
    if let Role::Nothing(error) = probed.says {
        return Err(error);
    }
    let request = MetaRequest {
        shard: ShardId::FIRST,
        seen: Version::default(),
        act_as: None,
        opened: Vec::new(),
        body: MetaBody::Admin(AdminOp::Dashboard(DashboardOp::Link)),
    };
    let peer = Peer::from((probed.server, probed.address));
    match transport.meta(&peer, &request, TIMEOUT).await?.result? {
        MetaReply::Admin(AdminReply::Dashboard(DashboardReply::Link(link))) => Ok(link),
        _ => Err(Error::malformed("unexpected reply: expected a link")),
    }
}

fn to_pem(certificate: &[u8]) -> String {
    // 48 bytes make a line of 64 characters.
    let encode = |bytes: &[u8]| base64::engine::general_purpose::STANDARD.encode(bytes);
    let lines: Vec<String> = certificate.chunks(48).map(encode).collect();
    format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        lines.join("\n")
    )
}
