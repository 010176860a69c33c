//! Detects within seconds that the metaservers cannot elect a leader, and reports which of them respond.

use crate::future::{LocalFuture, unless};
use crate::text::table::Table;
use anyhow::Result;
use quarry_client::{ClientFile, Diagnosis, ProbeResult, Role};
use serde_json::{Value, json};
use std::fmt;
use std::time::Duration;

/// How long to wait for a reply before probing each metaserver. An election takes a second or two.
const PROBE_INTERVAL: Duration = Duration::from_millis(2_500);

/// Too few metaservers respond to elect a leader, or they respond to each other too slowly.
#[derive(Debug)]
pub struct NoLeader(pub Diagnosis);

impl fmt::Display for NoLeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = self.0.verdict();
        if self.0.probe.0.iter().any(ProbeResult::answers) {
            if self.0.unreachable_leader().is_some() {
                f.write_str(&verdict)
            } else {
                write!(f, "the cluster has no leader: {verdict}")
            }
        } else {
            write!(
                f,
                "the cluster is unreachable: {verdict}, or check the network and the addresses in the client file"
            )
        }
    }
}

impl std::error::Error for NoLeader {}

/// Runs `work`, but fails as soon as the metaservers cannot elect a leader, so that an
/// interactive command does not wait a minute. Keeps waiting while an election can succeed.
///
/// # Errors
/// [`NoLeader`], or the error of `work`.
pub fn require_quorum<'a, T: 'a>(
    file: &'a ClientFile,
    work: impl Future<Output = Result<T>> + 'a,
) -> LocalFuture<'a, Result<T>> {
    unless(Box::pin(work), quorum_lost(file))
}

/// Completes once the metaservers cannot elect a leader, or cannot be probed.
pub fn quorum_lost(file: &ClientFile) -> LocalFuture<'_, anyhow::Error> {
    Box::pin(async move {
        let mut had_obstacle = false;
        let mut was_cut_off = None;
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let diagnosis = match Diagnosis::of(file).await {
                Ok(diagnosis) => diagnosis,
                Err(error) => return error.into(),
            };
            // An obstacle must persist, because a burst of packet loss also raises the measured round trip.
            let has_obstacle = diagnosis.obstacle.is_some();
            // Followers name a dead leader for a moment.
            let cut_off = diagnosis.unreachable_leader();
            if !diagnosis.probe.has_majority()
                || (cut_off.is_some() && cut_off == was_cut_off)
                || (had_obstacle && has_obstacle)
            {
                return NoLeader(diagnosis).into();
            }
            (had_obstacle, was_cut_off) = (has_obstacle, cut_off);
        }
    })
}

/// A metaserver's role in text output.
fn role_label(result: &ProbeResult) -> String {
    match &result.says {
        _ if result.is_removed => "removed".to_owned(),
        Role::Leads => "leader".to_owned(),
        Role::Follows(None) => "responding, not the leader".to_owned(),
        Role::Follows(Some(leader)) => format!("responding, follows {leader}"),
        Role::Nothing(_) => "not responding".to_owned(),
    }
}

/// A metaserver's role in `--json` output. These values are a stable interface.
fn role(result: &ProbeResult) -> String {
    match &result.says {
        _ if result.is_removed => "was removed".to_owned(),
        Role::Leads => "leads".to_owned(),
        Role::Follows(None) => "answers, does not lead".to_owned(),
        Role::Follows(Some(leader)) => format!("answers, takes {leader} for the leader"),
        Role::Nothing(_) => "does not answer".to_owned(),
    }
}

/// The reason why a metaserver did not respond, without its address, which has its own column.
fn why(result: &ProbeResult) -> Option<&str> {
    let Role::Nothing(error) = &result.says else {
        return None;
    };
    if result.is_removed {
        return None;
    }
    let named = error.text.split_once(&result.address);
    let after = named.and_then(|(_, after)| after.strip_prefix(": "));
    Some(after.unwrap_or(&error.text))
}

impl NoLeader {
    /// Renders the error and a table of all probed metaservers.
    pub fn text(&self) -> String {
        let mut table = Table::new(&["metaserver", "address", "role", ""], &[0]);
        for result in &self.0.probe.0 {
            table.row(vec![
                result.server.to_string(),
                result.address.clone(),
                role_label(result),
                why(result).unwrap_or_default().to_owned(),
            ]);
        }
        format!("{self}\n\n{}", table.text())
    }

    /// Renders all probed metaservers as JSON.
    pub fn json(&self) -> Value {
        let one = |result: &ProbeResult| {
            json!({
                "server": result.server,
                "address": result.address,
                "role": role(result),
                "votes": !result.is_removed,
                "leads": matches!(result.says, Role::Leads),
                "answers": result.answers(),
                "why": why(result),
            })
        };
        self.0.probe.0.iter().map(one).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_client::QuorumProbe;
    use quarry_common::ids::ServerId;
    use quarry_common::{Code, Error};

    #[test]
    fn each_probe_result_is_shown() {
        let silent = |why| Role::Nothing(Error::new(Code::Unreachable, why));
        let says = [
            silent("connect to metaserver/1 at meta-1:7410: nothing listens there"),
            silent("it is late"),
            Role::Follows(None),
            silent("it is gone"),
        ];
        let result = says.into_iter().zip(1..).map(|(says, id)| ProbeResult {
            server: ServerId(id),
            address: format!("meta-{id}:7410"),
            says,
            is_removed: id == 4,
        });
        let no_leader = NoLeader(QuorumProbe(result.collect()).into());
        let text = no_leader.text();
        let lines: Vec<&str> = text.lines().collect();
        assert!(
            lines[0].contains("1 of 3 metaservers is responding"),
            "{text}"
        );
        assert!(lines[0].contains("start metaserver 1 or 2"), "{text}");
        assert!(
            lines[3].ends_with("not responding              nothing listens there"),
            "{text}"
        );
        assert!(lines[4].ends_with("it is late"), "{text}");
        assert!(lines[5].contains("responding, not the leader"), "{text}");
        assert!(lines[6].trim_end().ends_with("  removed"), "{text}");
        let json = no_leader.json();
        assert_eq!(json[0]["answers"], false);
        assert_eq!(json[2]["answers"], true);
        assert_eq!(json[2]["leads"], false);
        assert_eq!(json[2]["role"], "answers, does not lead");
    }
}
