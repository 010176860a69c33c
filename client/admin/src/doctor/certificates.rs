//! Checks the certificates of the caller, the CA and the servers, and the permissions of the client file.

use super::leader::View;
use super::probe::{Probe, Server};
use super::report::{Check, Finding, or_ok};
use crate::text::format::counted;
use anyhow::Result;
use quarry_common::identity::renewal::RenewalStatus;
use quarry_common::identity::{Identity, Stage, Validity};
use quarry_common::input_file;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::certificate::{Certificates, Known};
use std::path::{Path, PathBuf};

/// The contents and the state of the client file.
pub struct Own {
    path: PathBuf,
    user: String,
    renewal: RenewalStatus,
    authority: Validity,
    /// Whether other users can read the private key.
    is_exposed: bool,
    /// The leader's clock, or else this machine's.
    now: Nanos,
}

impl Own {
    /// Examines the client file at `path`, which holds `identity`.
    ///
    /// # Errors
    /// The CA's certificate cannot be parsed.
    pub fn of(path: &Path, identity: &Identity, view: Option<&View>) -> Result<Own> {
        let renewal = view.and_then(|view| view.renewal.clone());
        let file = input_file::read(path);
        Ok(Own {
            path: path.to_owned(),
            user: identity.name().id().to_owned(),
            renewal: renewal.unwrap_or_else(|| RenewalStatus {
                validity: identity.credential().validity(),
                obstacle: None,
            }),
            authority: Validity::until(identity.authority_expires_at()?.into()),
            is_exposed: file.is_ok_and(|file| file.key_permission_error("", path).is_some()),
            now: view.map_or_else(Nanos::now, |view| view.status.versions.now),
        })
    }

    fn findings(&self) -> Vec<Finding> {
        let Own { user, now, .. } = self;
        let replace = format!(
            "get a new client file from an admin ('quarry user renew {user}'), or from the CA's key ('quarry cert \
             issue --user {user}')"
        );
        let validity = self.renewal.validity;
        let dates = format!("your certificate {}", validity.describe(*now));
        let mut findings = Vec::new();
        findings.extend(match (validity.stage(*now), &self.renewal.obstacle) {
            (Stage::Expired, _) => Some(Finding::problem(Check::Certificates, dates, replace)),
            (_, Some(obstacle)) => Some(Finding::warning(
                Check::Certificates,
                format!("{dates}, and was not renewed: {obstacle}"),
                format!("remove that cause, or {replace}"),
            )),
            (Stage::Expiring, None) => Some(Finding::warning(Check::Certificates, dates, replace)),
            (Stage::Valid | Stage::Due, None) => None,
        });
        if self.is_exposed {
            let message = "other users can access the private key in this client file";
            let remedy = format!("run 'chmod 600 {}'", self.path.display());
            findings.push(Finding::warning(Check::Certificates, message, remedy));
        }
        let about_file = |finding: Finding| finding.about(self.path.display());
        findings.into_iter().map(about_file).collect()
    }
}

/// The findings about all certificates. `known` has those of the servers that could not be reached.
pub fn check(own: &Own, known: Option<&Certificates>, probes: &[Probe]) -> Vec<Finding> {
    let mut findings = own.findings();
    findings.extend(own.authority.warning(own.now).map(|expires| {
        let message = format!("the certificate of the cluster's CA {expires}");
        let remedy = "plan a move to a new cluster: Quarry keeps accepting the CA, but cannot replace its key";
        Finding::warning(Check::Certificates, message, remedy)
    }));
    let mut count = 0;
    for Probe {
        server, handshake, ..
    } in probes
    {
        let mut recorded = known.iter().flat_map(|known| &known.servers);
        let recorded = recorded.find(|one| (one.role, one.id) == (server.role, server.id));
        let certificate = match handshake {
            Ok(seen) => Known::Dates(seen.certificate),
            Err(_) => recorded.map_or(Known::Nothing, |one| one.certificate),
        };
        count += u64::from(certificate != Known::Nothing);
        let finding = of_server(server, certificate, own.now);
        findings.extend(finding.map(|finding| finding.about(server)));
    }
    let message = format!(
        "yours {}; those of the CA and of {} are valid",
        own.renewal.validity.describe(own.now),
        counted(count, "server", "servers")
    );
    or_ok(findings, Check::Certificates, message)
}

fn of_server(server: &Server, certificate: Known, now: Nanos) -> Option<Finding> {
    let (role, id) = (server.role, server.id);
    let issue = format!("replace its identity with 'quarry cert issue --{role} {id}'");
    let validity = match certificate {
        Known::Nothing => return None,
        Known::Dates(validity) => validity,
        Known::Revoked => {
            let remedy = format!("remove the server, or {issue}");
            return Some(Finding::problem(
                Check::Certificates,
                "its certificate is revoked",
                remedy,
            ));
        }
    };
    let dates = format!("its certificate {}", validity.warning(now)?);
    Some(match validity.stage(now) {
        Stage::Expired => Finding::problem(Check::Certificates, dates, issue),
        _ => Finding::warning(
            Check::Certificates,
            format!("{dates}, and its renewal is late"),
            format!("start the server if it is down, read its log for the cause, or {issue}"),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::super::probe::Failure;
    use super::super::report::Status;
    use super::*;
    use quarry_common::ids::ServerId;
    use quarry_common::version::FeatureLevel;
    use quarry_common::wire::meta::certificate::ServerCertificate;
    use quarry_common::wire::meta::servers::ServerRole;

    fn until(day: i64) -> Validity {
        Validity::until(Nanos::from_parts(day * 86_400, 0))
    }

    /// A client file on day 0.
    fn own(expires: i64, obstacle: Option<&str>) -> Own {
        Own {
            path: "client.toml".into(),
            user: "anna".to_owned(),
            renewal: RenewalStatus {
                validity: until(expires),
                obstacle: obstacle.map(str::to_owned),
            },
            authority: until(3_000),
            is_exposed: false,
            now: Nanos(0),
        }
    }

    fn statuses(findings: &[Finding]) -> Vec<Status> {
        findings.iter().map(|finding| finding.status).collect()
    }

    #[test]
    fn the_callers_certificate_is_reported_before_it_expires() {
        for (own, status) in [
            (own(200, None), Status::Ok),
            (own(100, Some("read-only file system")), Status::Warning),
            (own(10, None), Status::Warning),
            (own(-1, None), Status::Problem),
        ] {
            assert_eq!(statuses(&check(&own, None, &[])), [status]);
        }
    }

    #[test]
    fn the_leader_supplies_the_certificate_of_a_server_that_is_down() {
        let expired = |id| ServerCertificate {
            role: ServerRole::Dataserver,
            id: ServerId(id),
            responds: false,
            certificate: Known::Dates(until(-2)),
        };
        let known = Certificates {
            now: Nanos(0),
            level: FeatureLevel::LATEST,
            servers: vec![expired(1), expired(2)],
            users: Vec::new(),
        };
        let probes = [
            Probe::sample(1, |seen| seen.certificate = until(10)),
            Probe::failed(2, Failure::Closed),
        ];
        let found = check(&own(200, None), Some(&known), &probes);
        assert_eq!(statuses(&found), [Status::Warning, Status::Problem]);
        assert!(found[1].remedy.as_ref().unwrap().contains("--dataserver 2"));
    }
}
