//! Does the work of a schedule: backs up a snapshot, applies the retention rule, and collects what the operator must know.

use crate::create::{Created, Request, create_with};
use crate::format::running::Task;
use crate::repository::gc::{
    Directory, PrunePolicy, Schedules, prune, prune_for, repair_configuration,
};
use crate::repository::run::Run;
use crate::repository::{Repository, is_full};
use quarry_client::{Client, SnapshotSelector, escaped};
use quarry_common::error::{Code, Result};
use quarry_common::filter::Filter;
use quarry_common::wire::meta::backups::{Job, Outcome};
use std::sync::Arc;

/// Runs a job on its open repository.
///
/// # Errors
/// No backup was stored, or the trial of the target failed.
pub async fn run(repository: &Arc<Repository>, client: &Client, job: &Job) -> Result<Outcome> {
    let Some(snapshot) = &job.snapshot else {
        // This writes, lists and reads.
        Run::begin(repository, Task::Prune).await?.end().await;
        return repository.ids().await.map(|_| Outcome::default());
    };
    let request = Request {
        path: &job.path,
        at: Some(&SnapshotSelector::named(&snapshot[..])),
        filter: &Filter::of(job.patterns.iter().map(String::as_bytes)),
        origin: Some(&job.origin),
    };
    let Created {
        manifest,
        mut warnings,
        ..
    } = match create_with(repository, client, request, &Arc::default()).await {
        // Only a prune deletes the data of expired backups, which makes space for the next attempt.
        Err(error) if is_full(&error) && job.origin.keep.is_some() => {
            return prune(repository, None, false).await.and(Err(error));
        }
        created => created?,
    };
    if let Some(first) = manifest.unreadable().next() {
        let (path, count) = (escaped(&first.path), manifest.unreadable().count());
        let text = format!(
            "the last backup omits files that could not be read ({count} in all): {path}: {}",
            first.why
        );
        warnings.insert(0, text);
    }
    let tidied = match &job.origin.keep {
        Some(rule) => {
            let policy = PrunePolicy {
                retention: rule.parse()?,
                only: Some(Directory {
                    cluster: manifest.cluster,
                    path: job.path.clone(),
                }),
            };
            let pruned = apply_rule(repository, client, job, &policy, &mut warnings).await;
            pruned.map_err(|error| error.context("cannot remove old backups"))
        }
        None => repair_configuration(repository).await,
    };
    warnings.extend(tidied.err().map(|error| error.text));
    Ok(Outcome {
        is_incomplete: !manifest.is_whole(),
        warnings,
    })
}

/// Prunes by the rule of a job, unless its schedule has been changed, moved or removed while the backup ran.
async fn apply_rule(
    repository: &Arc<Repository>,
    client: &Client,
    job: &Job,
    policy: &PrunePolicy,
    warnings: &mut Vec<String>,
) -> Result<()> {
    let present = match client.schedules(Some(&job.path)).await {
        Err(error) if error.code == Code::NotFound => Vec::new(),
        present => present?,
    };
    let rules = present
        .into_iter()
        .map(|(_, schedule)| (schedule.number, schedule.plan.keep_backups));
    let schedules = Schedules {
        own: job.origin.clone(),
        rules: rules.collect(),
    };
    if schedules.rules.get(&job.origin.number) == Some(&job.origin.keep) {
        let (_, decision) = prune_for(repository, Some(policy), Some(&schedules), false).await?;
        if let Some(newest) = decision.damaged.last() {
            warnings.push(format!(
                "the repository has lost data that its backups need ({} in all, the newest is {newest}): run 'quarry \
                 backup verify' for details, and forget those that you give up",
                decision.damaged.len()
            ));
        }
    }
    policy.retention.zone().map(drop)
}
