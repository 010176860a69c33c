//! Fetches the leader's view of the cluster, and checks its health.

use super::probe::Server;
use super::report::{Check, Finding};
use crate::health::Verdict;
use crate::no_leader::{NoLeader, require_quorum};
use crate::status::ClusterReport;
use crate::text::error_text;
use crate::text::format::counted;
use anyhow::Result;
use quarry_client::{Client, ClientFile, Options};
use quarry_common::identity::renewal::RenewalStatus;
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::certificate::Certificates;
use quarry_common::wire::meta::servers::ServerRole;
use quarry_common::wire::meta::{Liveness, Schedule};
use std::path::Path;
use std::time::Duration;

/// How long a request is retried. It covers several elections.
const REQUEST_WAIT: Duration = Duration::from_secs(20);

/// The leader's reports, and the state of the connection to it.
pub struct View {
    /// The report behind `quarry status`.
    pub status: ClusterReport,
    /// `None` if the leader cannot list them, as in release 0.1.0.
    pub certificates: Option<Certificates>,
    /// All schedules, each with the path of its directory. Only admins may list them.
    pub schedules: quarry_common::Result<Vec<(Vec<u8>, Schedule)>>,
    /// The client file, with the newest certificate.
    pub file: ClientFile,
    pub(super) renewal: Option<RenewalStatus>,
    /// Advice, if the client file lists too few of the current metaservers.
    outdated: Option<String>,
    checkpoints: Vec<Finding>,
    access: Vec<Finding>,
    encryption: Option<Finding>,
}

impl View {
    /// Connects to the leader and fetches its reports.
    ///
    /// # Errors
    /// [`NoLeader`], or the error of a request.
    pub(super) async fn fetch(file: &ClientFile) -> Result<View> {
        let options = Options {
            meta_deadline: REQUEST_WAIT,
            ..Options::default()
        };
        let ask = async {
            let client = Box::pin(Client::connect_with(file.clone(), options)).await?;
            let status = ClusterReport::of(&client).await?;
            Ok(View {
                status,
                certificates: Box::pin(client.certificates()).await.ok(),
                schedules: Box::pin(client.schedules(None)).await,
                checkpoints: Box::pin(super::checkpoints::check(&client)).await,
                access: Box::pin(super::access::check(&client)).await,
                encryption: Box::pin(super::encryption::check(&client)).await,
                file: client.renewed_file(),
                renewal: client.renewal_status(),
                outdated: client.outdated(),
            })
        };
        require_quorum(file, ask).await
    }

    /// All servers of the cluster.
    pub(super) fn servers(&self) -> Vec<Server> {
        let metaservers = self.status.metaservers.iter().map(|one| Server {
            role: ServerRole::Metaserver,
            id: one.id,
            address: one.address.clone(),
            liveness: match one.standing {
                Some(_) => Liveness::Up,
                None => Liveness::Down,
            },
        });
        let dataservers = self.status.report.servers.iter().map(|one| Server {
            role: ServerRole::Dataserver,
            id: one.server,
            address: one.address.clone(),
            liveness: one.serves,
        });
        metaservers.chain(dataservers).collect()
    }

    /// The findings about the cluster's health and checkpoints, and about the client file at `path`.
    pub(super) fn findings(&self, path: &Path) -> Vec<Finding> {
        let model = self.status.health();
        let severity = model.verdict.severity();
        let problems = Vec::from_iter(model.conditions.iter().filter(|one| one.is_problem()));
        let mut health = match problems
            .iter()
            .rev()
            .max_by_key(|one| one.verdict().severity())
        {
            None => {
                let leader = self.status.report.leader;
                let text = format!("metaserver {leader} leads, and reports no problems");
                Finding::ok(Check::Cluster, text)
            }
            Some(worst) => {
                let count = counted(problems.len() as u64, "problem", "problems");
                let text = format!(
                    "the leader reports {count} ({}), above all: {}",
                    severity.name(),
                    crate::health::with_hosts(worst.message(), &self.status.report)
                );
                let remedy = "run 'quarry status', which lists each one with its remedy";
                Finding::problem(Check::Cluster, text, remedy)
            }
        };
        health.severity = Some(severity);
        let outdated = self.outdated.iter().map(|advice| {
            let text = "the client file is out of date";
            Finding::warning(Check::Cluster, text, advice.as_str()).about(path.display())
        });
        std::iter::once(health)
            .chain(outdated)
            .chain(self.checkpoints.clone())
            .chain(self.access.clone())
            .chain(self.encryption.clone())
            .collect()
    }
}

/// The findings if [`View::fetch`] failed with `error`.
pub fn unavailable(error: &anyhow::Error) -> [Finding; 2] {
    let remedy = "fix the problems under 'udp' and 'certificates'; if a majority of the metaservers is gone for good, \
                  follow the runbook 'The quorum is lost'";
    let unknown = "the dataservers were not probed, because only the leader lists them";
    [
        Finding {
            severity: error.is::<NoLeader>().then(|| Verdict::NoLeader.severity()),
            ..Finding::problem(Check::Cluster, error_text(error), remedy)
        },
        Finding::skipped(
            Check::Udp,
            unknown,
            "run 'quarry doctor' again once the leader responds",
        ),
    ]
}

/// The metaservers that are known after [`View::fetch`] failed with `error`.
pub fn metaservers_without(file: &ClientFile, error: &anyhow::Error) -> Vec<Server> {
    let server = |id: ServerId, address: &str| Server {
        role: ServerRole::Metaserver,
        id,
        address: address.to_owned(),
        liveness: Liveness::Unknown,
    };
    match error.downcast_ref::<NoLeader>() {
        // This includes the members that the client file does not list.
        Some(NoLeader(diagnosis)) => {
            let members = diagnosis.probe.0.iter().filter(|one| !one.is_removed);
            members
                .map(|one| server(one.server, &one.address))
                .collect()
        }
        None => {
            let listed = file.metaservers.iter();
            listed.map(|one| server(one.id, &one.address)).collect()
        }
    }
}
