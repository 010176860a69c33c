//! The state of the metadata shards.

use super::Section;
use crate::health::Condition;
use crate::text::format::{grouped, human, joined};
use crate::text::table::Table;
use quarry_client::Client;
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::MetaserverStatus;
use quarry_common::wire::meta::shards::{ShardInfo, ShardStatus};
use serde_json::{Value, json};

/// Whether a shard is moving to other metaservers.
pub fn is_moving(info: &ShardInfo) -> bool {
    info.members != info.target
}

/// The reason why a member cannot elect the next leader, if there is one.
fn trouble(member: &MetaserverStatus) -> Option<&'static str> {
    match &member.standing {
        None => Some("not responding"),
        Some(progress) if progress.is_new || !member.votes => Some("catching up"),
        Some(_) => None,
    }
}

fn status_json(status: &ShardStatus) -> Value {
    let report = status.report.as_ref().ok();
    let replica = |member: &MetaserverStatus| {
        json!({
            "server": member.id,
            "votes": member.votes,
            "answers": member.standing.is_some(),
            "applied": member.standing.as_ref().and_then(|progress| progress.applied),
        })
    };
    json!({
        "shard": status.shard,
        "members": status.info.members,
        "target": status.info.target,
        "leader": report.map(|report| report.leader),
        "replicas": report.map(|report| Vec::from_iter(report.members.iter().map(replica))),
        "files": report.map(|report| report.totals.files),
        "directories": report.map(|report| report.totals.directories),
        "bytes": report.map(|report| report.totals.bytes),
        "sessions": report.map(|report| report.totals.sessions),
        "warnings": report.map(|report| &report.warnings),
        "error": status.report.as_ref().err().map(ToString::to_string),
    })
}

/// The part of `quarry status` about the shards, which is empty with one.
///
/// # Errors
/// A request fails.
pub(crate) async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    if client.shard_count().await? == 1 {
        return Ok(Section::default());
    }
    let shards = client.shard_status().await?;
    let leader = |shard: &ShardStatus| match &shard.report {
        Ok(report) => report.leader.to_string(),
        Err(_) => "none".to_owned(),
    };
    let leaders: Vec<String> = shards.iter().map(leader).collect();
    let moving = shards.iter().skip(1).filter(|shard| is_moving(&shard.info));
    let notice = |one: &ShardStatus| Condition::ShardMoving {
        shard: one.shard,
        target: one.info.target.clone(),
    };
    let line = format!(
        "{}, led by metaservers {}",
        shards.len(),
        leaders.join(", ")
    );
    Ok(Section {
        json: vec![("shards", Report(&shards).json())],
        lines: vec![("shards", line)],
        conditions: outages(&shards)
            .into_iter()
            .chain(moving.map(notice))
            .collect(),
    })
}

/// Finds the shards without a leader, and the members that are silent although their metaserver responds in shard 0.
fn outages(shards: &[ShardStatus]) -> Vec<Condition> {
    let first = shards.first().and_then(|first| first.report.as_ref().ok());
    let responds = |server: ServerId| {
        let mut all = first.iter().flat_map(|report| &report.members);
        all.any(|one| one.id == server && one.standing.is_some())
    };
    let mut found = Vec::new();
    for status in shards.iter().skip(1) {
        let shard = status.shard;
        match &status.report {
            Err(error) => found.push(Condition::ShardDown {
                shard,
                cause: error.to_string(),
            }),
            Ok(report) => {
                for one in &report.members {
                    if one.votes && one.standing.is_none() && responds(one.id) {
                        found.push(Condition::ShardMemberDown {
                            shard,
                            server: one.id,
                        });
                    }
                }
            }
        }
    }
    found
}

/// The output of `quarry shard status`.
pub struct Report<'a>(pub &'a [ShardStatus]);

impl Report<'_> {
    /// A table of the shards, and their warnings.
    pub fn text(&self) -> String {
        let shards = self.0;
        let head = [
            "shard",
            "leader",
            "files",
            "directories",
            "size",
            "sessions",
            "metaservers",
        ];
        let mut table = Table::new(&head, &[0, 1, 2, 3, 4, 5]);
        let mut warnings = String::new();
        for ShardStatus {
            shard,
            info,
            report,
        } in shards
        {
            let mut row = vec![shard.to_string()];
            match report {
                Ok(report) => {
                    let member = |member: &MetaserverStatus| match trouble(member) {
                        Some(trouble) => format!("{} ({trouble})", member.id),
                        None => member.id.to_string(),
                    };
                    let members: Vec<String> = report.members.iter().map(member).collect();
                    row.extend([
                        report.leader.to_string(),
                        grouped(report.totals.files),
                        grouped(report.totals.directories),
                        human(report.totals.bytes),
                        grouped(report.totals.sessions),
                        members.join(","),
                    ]);
                    for warning in &report.warnings {
                        warnings.push_str(&format!("shard {shard}: {warning}\n"));
                    }
                }
                Err(_) => {
                    row.extend(["none", "-", "-", "-", "-"].map(str::to_owned));
                    row.push(joined(&info.members));
                }
            }
            table.row(row);
        }
        table.text() + &warnings
    }

    /// One object for each shard.
    pub fn json(&self) -> Value {
        self.0.iter().map(status_json).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::ShardId;
    use quarry_common::wire::meta::RaftProgress;
    use quarry_common::wire::meta::shards::{ShardReport, ShardTotals};
    use quarry_common::{Code, Error};

    #[test]
    fn the_status_shows_a_silent_member_and_a_shard_without_a_leader() {
        let member = |id, standing| MetaserverStatus {
            id: ServerId(id),
            address: String::new(),
            votes: true,
            leads: id == 1,
            standing,
        };
        let report = ShardReport {
            leader: ServerId(1),
            members: vec![member(1, Some(RaftProgress::default())), member(2, None)],
            totals: ShardTotals {
                files: 1_234,
                ..ShardTotals::default()
            },
            warnings: vec!["a disk is full".to_owned()],
        };
        let status = |shard, report| ShardStatus {
            shard: ShardId(shard),
            info: ShardInfo::default(),
            report,
        };
        let silent = Error::new(Code::Unreachable, "no leader");
        let shards = [status(0, Ok(report)), status(1, Err(silent))];
        let text = Report(&shards).text();
        for part in [
            "1,234",
            "1,2 (not responding)",
            "none",
            "shard 0: a disk is full",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        assert!(matches!(
            outages(&shards)[..],
            [Condition::ShardDown { .. }]
        ));
        let mut both = [0, 1].map(|shard| status(shard, shards[0].report.clone()));
        assert_eq!(outages(&both), [], "the whole metaserver is down");
        both[0].report.as_mut().unwrap().members[1].standing = Some(RaftProgress::default());
        assert!(matches!(
            outages(&both)[..],
            [Condition::ShardMemberDown { .. }]
        ));
        let [up, down] = shards.each_ref().map(status_json);
        assert!(up["leader"] == 1 && up["error"].is_null(), "{up}");
        assert!(
            down["leader"].is_null() && down["error"].is_string(),
            "{down}"
        );
    }
}
