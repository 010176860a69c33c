//! Renews the certificates of dataservers and users, lists certificates, and warns before they expire.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::identity::{Credential, Role, Stage, Validity};
use quarry_common::ids::Version;
use quarry_common::time::Nanos;
use quarry_common::version::Feature;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::certificate::{
    CertificateOp, CertificateReply, Certificates, Known, ServerCertificate, UserCertificate,
};
use quarry_common::wire::meta::servers::{ServerInfo, ServerRole, Servers};
use quarry_common::{Code, Error, Result, task};
use quarry_metaserver_state::cluster::certificates::{change_for, known};
use quarry_metaserver_state::engine::callers;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

impl ClusterService {
    pub(super) async fn certificate(
        &self,
        peer: &Peer,
        op: CertificateOp,
    ) -> Result<CertificateReply> {
        self.consensus.read_barrier().await?;
        match op {
            CertificateOp::Renew { expires_at } => self.renew_certificate(peer, expires_at).await,
            CertificateOp::List => {
                self.caller(peer, None, &[])?;
                // The background record of a new caller's certificate may not be applied yet.
                let own = peer.connection.peer_credential();
                self.record_certificate(own).await.ok();
                Ok(CertificateReply::Certificates(self.certificates().await?))
            }
        }
    }

    async fn renew_certificate(&self, peer: &Peer, expires_at: Nanos) -> Result<CertificateReply> {
        self.check_not_revoked(peer)?;
        if peer.connection.peer_credential().is_delegated() {
            return Ok(CertificateReply::NotDue);
        }
        match peer.name.role {
            Role::Dataserver => {}
            Role::User => {
                self.caller(peer, None, &[])?;
                // Servers of the first release would take the renewed certificate for another client.
                let what = "the renewal of user certificates";
                self.require(Feature::CertificateRenewal, what)?;
            }
            Role::Metaserver | Role::Join => {
                let text = format!("{} may not ask for a renewal", peer.name);
                return Err(Error::new(Code::WrongRole, text));
            }
        }
        // The claimed date only decides whether it is time. The handshake has proved everything that is signed.
        let claimed = UNIX_EPOCH + Duration::from_micros(expires_at.micros());
        let mut current = peer.connection.peer_credential().clone();
        self.record_certificate(&current).await.ok();
        current.not_after = current.not_after.max(claimed);
        let now = self.clock.latest().into();
        let Some(renewed) = self.authority.renew_if_due(&current, now)? else {
            return Ok(CertificateReply::NotDue);
        };
        tracing::info!("renewing the certificate of {}", peer.name);
        // A full metaserver disk must not let certificates expire.
        let recorded = self
            .record_certificate(&Credential::from_pem(&renewed)?)
            .await;
        if let Err(error) = recorded {
            tracing::warn!(%error, "cannot record the certificate of {}", peer.name);
        }
        Ok(CertificateReply::Renewed(renewed))
    }

    /// Records a certificate that was issued or seen. Does nothing at feature level 1.
    pub(super) async fn record_certificate(&self, credential: &Credential) -> Result<()> {
        if let Some(action) = self.recording(credential)? {
            self.propose(Version::default(), action).await?;
        }
        Ok(())
    }

    /// Records a peer's certificate in the background, if it is new to the cluster.
    pub(in crate::serve) fn note_certificate(&self, peer: &Peer) -> Result<()> {
        if let Some(action) = self.recording(peer.connection.peer_credential())? {
            let service = Arc::clone(&self.shard);
            task::spawn(async move {
                if let Err(error) = service.propose(Version::default(), action).await {
                    tracing::debug!(%error, "cannot record a certificate");
                }
            });
        }
        Ok(())
    }

    fn recording(&self, credential: &Credential) -> Result<Option<Action>> {
        let is_recorded = matches!(credential.name.role, Role::User | Role::Dataserver);
        if !is_recorded || credential.is_delegated() || !self.offers(Feature::CertificateRenewal)? {
            return Ok(None);
        }
        Ok(change_for(&*self.kv, credential)?.map(Action::Certificate))
    }

    async fn certificates(&self) -> Result<Certificates> {
        let servers = self.servers().await?;
        let view = self.kv.view();
        let of_user = |name: String| {
            let certificate = known(&*view, Role::User, &name)?;
            Ok(UserCertificate { name, certificate })
        };
        let users = blocking(|| -> Result<Vec<UserCertificate>> {
            let users = callers::users(&*view)?.into_iter();
            users.map(|user| of_user(user.name)).collect()
        })?;
        let of_servers = servers.servers.iter().map(|one| self.certificate_of(one));
        Ok(Certificates {
            now: servers.now,
            level: servers.level,
            servers: of_servers.collect::<Result<_>>()?,
            users,
        })
    }

    fn certificate_of(&self, server: &ServerInfo) -> Result<ServerCertificate> {
        let role = match server.role {
            ServerRole::Metaserver => Role::Metaserver,
            ServerRole::Dataserver => Role::Dataserver,
        };
        let recorded = known(&*self.kv, role, &server.id.to_string())?;
        Ok(server_certificate(server, recorded))
    }

    /// Warnings about the certificates of the servers and the CA, and about that of a caller that cannot check its own.
    pub(super) fn certificate_warnings(
        &self,
        peer: &Peer,
        servers: &Servers,
    ) -> Result<Vec<String>> {
        let now = servers.now;
        let mut warnings = Vec::new();
        for server in &servers.servers {
            warnings.extend(server_warning(server, &self.certificate_of(server)?, now));
        }
        let authority = Validity::until(self.identity.authority_expires_at()?.into());
        warnings.extend(authority.warning(now).map(|expires| {
            format!(
                "the certificate of the cluster's CA {expires}: Quarry keeps accepting it, but its \
                 key cannot be replaced, so plan a move to a new cluster"
            )
        }));
        // Newer clients warn by themselves: their connection may be older than their certificate.
        if peer.connection.revision() < Revision::V2 {
            let own = peer.connection.peer_credential().validity();
            let user = peer.name.id();
            warnings.extend(own.warning(now).map(|expires| {
                format!(
                    "your certificate {expires}, and this client is too old to renew it: upgrade \
                     the client, or get a new client file ('quarry user renew {user}')"
                )
            }));
        }
        Ok(warnings)
    }
}

/// Combines what a server showed in its last handshake with what the state has recorded.
fn server_certificate(server: &ServerInfo, recorded: Known) -> ServerCertificate {
    let seen = server.seen.as_ref().map(|seen| Validity {
        expires_at: seen.expires_at,
        renews_at: seen.renews_at,
    });
    let responds = seen.is_some() && server.error.is_none();
    let certificate = match (seen, recorded) {
        (Some(seen), _) if responds => Known::Dates(seen),
        (Some(seen), Known::Nothing) => Known::Dates(seen),
        (Some(seen), Known::Dates(other)) if seen.expires_at > other.expires_at => {
            Known::Dates(seen)
        }
        _ => recorded,
    };
    ServerCertificate {
        role: server.role,
        id: server.id,
        responds,
        certificate,
    }
}

fn server_warning(server: &ServerInfo, found: &ServerCertificate, now: Nanos) -> Option<String> {
    let Known::Dates(validity) = found.certificate else {
        return None;
    };
    let expires = validity.warning(now)?;
    let (role, id) = (server.role, server.id);
    let issue = format!("'quarry cert issue --{role} {id}'");
    let seen = server.seen.as_ref();
    let remedy = if seen
        .is_some_and(|seen| seen.build.newest_level < Feature::CertificateRenewal.level())
    {
        format!(
            "its release cannot renew certificates, so upgrade it, or run {issue} and restart it"
        )
    } else if role == ServerRole::Dataserver && validity.stage(now) == Stage::Expired {
        format!("issue a new one with {issue}")
    } else if found.responds {
        format!("see its log for why it does not renew it, or run {issue}")
    } else {
        "start the server, which then renews it".to_owned()
    };
    Some(format!(
        "the certificate of {role} {id} {expires}: {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::ServerId;
    use quarry_common::version::Build;
    use quarry_common::wire::meta::servers::Handshake;

    fn day(number: i64) -> Nanos {
        Nanos::from_parts(number * 24 * 3600, 0)
    }

    fn issued_on(number: i64) -> Validity {
        Validity {
            expires_at: day(number + 90),
            renews_at: day(number + 60),
        }
    }

    /// A dataserver that showed a certificate of day 0, if it was ever seen.
    fn dataserver(build: Option<Build>, responds: bool) -> ServerInfo {
        ServerInfo {
            role: ServerRole::Dataserver,
            id: ServerId(2),
            address: "127.0.0.1:1".into(),
            seen: build.map(|build| Handshake {
                build,
                expires_at: issued_on(0).expires_at,
                renews_at: issued_on(0).renews_at,
                clock_ahead_ms: None,
            }),
            error: (!responds).then(|| "no answer".into()),
        }
    }

    #[test]
    fn a_warning_names_the_remedy_that_fits_the_server() {
        let (new, old) = (|| Some(Build::current()), || Some(Build::first_release()));
        let recorded = |number| Known::Dates(issued_on(number));
        for (server, recorded, today, expected) in [
            (dataserver(new(), true), Known::Nothing, 60, None),
            (dataserver(new(), true), recorded(60), 61, Some("its log")),
            (dataserver(old(), true), Known::Nothing, 61, Some("upgrade")),
            (dataserver(new(), false), Known::Nothing, 61, Some("start")),
            (dataserver(new(), false), recorded(60), 61, None),
            (dataserver(new(), false), Known::Revoked, 61, None),
            (dataserver(None, false), Known::Nothing, 61, None),
            (
                dataserver(None, false),
                recorded(0),
                91,
                Some("cert issue --dataserver 2"),
            ),
        ] {
            let found = server_certificate(&server, recorded);
            let warning = server_warning(&server, &found, day(today));
            assert_eq!(warning.is_some(), expected.is_some(), "{found:?}");
            let warning = warning.unwrap_or_default();
            assert!(warning.contains(expected.unwrap_or("")), "{warning}");
        }
    }
}
