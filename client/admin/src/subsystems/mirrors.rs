//! Reports the mirrors to and from other clusters.

use super::Section;
use crate::health::Condition;
use crate::text::format::rfc3339;
use quarry_client::mirror::NO_RUNNER;
use quarry_client::{Client, escaped};
use quarry_common::time::{Nanos, rounded};
use quarry_common::wire::meta::mirror::{Mirror, Mirrors};
use serde_json::{Value, json};

/// A mirror's role in this cluster.
pub fn role(mirror: &Mirror) -> &'static str {
    if mirror.target.is_some() { "target" } else { "source" }
}

/// A mirror's state in one word.
pub fn state(mirror: &Mirror, now: Nanos) -> &'static str {
    match &mirror.target {
        Some(target) if target.is_promoting => "promoting",
        _ if mirror.error.is_some() => "failing",
        _ if mirror.synced.is_none() => "incomplete",
        _ if mirror.lag(now) > mirror.max_lag => "behind",
        _ => "current",
    }
}

/// A mirror in `--json`.
pub fn json(mirror: &Mirror, now: Nanos) -> Value {
    json!({
        "id": format!("{:012x}", mirror.id()),
        "path": escaped(&mirror.here.path),
        "role": role(mirror),
        "peer_cluster": mirror.peer.cluster.to_string(),
        "peer_path": escaped(&mirror.peer.path),
        "state": state(mirror, now),
        "synced_at": mirror.synced.map(rfc3339),
        "lag_seconds": mirror.lag(now).as_secs(),
        "max_lag_seconds": mirror.max_lag.as_secs(),
        "error": mirror.error,
    })
}

/// The problem of a mirror whose lag exceeds its limit, or whose service has exited with an error.
pub fn condition(mirror: &Mirror, now: Nanos) -> Option<Condition> {
    let path = escaped(&mirror.here.path);
    let lag = mirror.lag(now);
    let cause = match (&mirror.error, mirror.synced, &mirror.target) {
        (Some(error), ..) => escaped(error.as_bytes()),
        (None, None, _) => "its first round has not finished".to_owned(),
        (None, _, Some(_)) => "check that 'quarry mirror run' is running".to_owned(),
        (None, _, None) => format!(
            "its snapshot keeps deleted data; check the standby, or end it with 'quarry mirror forget {path}'"
        ),
    };
    let has_stopped = mirror
        .target
        .as_ref()
        .is_some_and(|state| state.runner == NO_RUNNER && !state.is_promoting);
    let cause = if has_stopped { format!("its service has stopped: {cause}") } else { cause };
    (has_stopped || lag > mirror.max_lag).then_some(Condition::MirrorBehind { path, lag, cause })
}

pub(crate) async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    let Mirrors { now, all } = quarry_client::mirror::list(client).await?;
    let worst = all.iter().map(|mirror| mirror.lag(now)).max();
    Ok(Section {
        json: vec![(
            "mirrors",
            all.iter().map(|mirror| json(mirror, now)).collect(),
        )],
        lines: Vec::from_iter(worst.map(|lag| {
            (
                "mirrors",
                format!("{}, at most {} behind", all.len(), rounded(lag)),
            )
        })),
        conditions: all
            .iter()
            .filter_map(|mirror| condition(mirror, now))
            .collect(),
    })
}
