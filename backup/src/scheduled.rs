//! Does the work of a schedule: backs up a snapshot, applies the retention rule, and collects what the operator must know.

use crate::create::{Created, Request, create_with};
use crate::format::manifest::Manifest;
use crate::format::running::Task;
use crate::repository::damage::{self, Assessment};
use crate::repository::gc::{
    Directory, PrunePolicy, Schedules, decide_among, prune, prune_for, repair_configuration,
};
use crate::repository::run::Run;
use crate::repository::{Repository, drills, is_full};
use quarry_client::{Client, SnapshotSelector, escaped};
use quarry_common::error::{Code, Result};
use quarry_common::filter::Filter;
use quarry_common::wire::meta::backups::{Job, Outcome};
use std::collections::BTreeSet;
use std::sync::Arc;

const DAY_SECONDS: i64 = 86_400;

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
    let created = match create_with(repository, client, request, &Arc::default()).await {
        // Only a prune deletes the data of expired backups, which makes space for the next attempt.
        Err(error) if is_full(&error) && job.origin.keep.is_some() => {
            return prune(repository, None, false).await.and(Err(error));
        }
        created => created?,
    };
    let manifest = &created.manifest;
    let mut warnings = created.warnings.clone();
    if let Some(first) = manifest.unreadable().next() {
        let path = escaped(&first.path);
        let count = manifest.unreadable().count();
        let text = format!(
            "the last backup omits files that could not be read ({count} in all): {path}: {}",
            first.why
        );
        warnings.insert(0, text);
    }
    let tidied = match &job.origin.keep {
        Some(rule) => {
            let pruned = apply_rule(repository, client, job, rule, &created).await;
            pruned.map_err(|error| error.context("cannot remove old backups"))
        }
        None => Ok(false),
    };
    let is_pruned = tidied.as_ref().is_ok_and(|is_pruned| *is_pruned);
    warnings.extend(tidied.err().map(|error| error.text));
    match check_repository(repository, &created, is_pruned).await {
        Ok(findings) => warnings.extend(findings),
        Err(error) => warnings.push(format!("cannot check the repository: {error}")),
    }
    Ok(Outcome {
        is_incomplete: !manifest.is_whole(),
        warnings,
    })
}

/// Prunes by the rule of a job, unless its schedule has been changed, moved or removed while the backup ran. Returns
/// whether it has pruned.
async fn apply_rule(
    repository: &Arc<Repository>,
    client: &Client,
    job: &Job,
    rule: &str,
    created: &Created,
) -> Result<bool> {
    let policy = PrunePolicy {
        retention: rule.parse()?,
        only: Some(Directory {
            cluster: created.manifest.cluster,
            path: job.path.clone(),
        }),
    };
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
    if schedules.rules.get(&job.origin.number) != Some(&job.origin.keep) {
        return Ok(false);
    }
    let damaged = BTreeSet::new();
    let decision = decide_among(&created.backups, &damaged, Some(&policy), Some(&schedules))?;
    // A prune reads the directories of all backups, so it runs only when it has work, and once a day.
    let is_due = !decision.expired().is_empty()
        || !created.is_repository_whole
        || is_first_of_day(job, created);
    if is_due {
        prune_for(repository, Some(&policy), Some(&schedules), false).await?;
    }
    policy.retention.zone().map(|_| is_due)
}

/// Whether the schedule's previous backup began on another day.
fn is_first_of_day(job: &Job, created: &Created) -> bool {
    let day = |manifest: &Manifest| manifest.begun.parts().0.div_euclid(DAY_SECONDS);
    let is_own = |manifest: &&Manifest| {
        let origin = manifest.notes().and_then(|notes| notes.origin);
        origin.is_some_and(|origin| origin.number == job.origin.number)
    };
    let earlier = (created.backups.iter()).filter(|backup| backup.id != created.id);
    let mut manifests = earlier.filter_map(|backup| backup.manifest.as_ref().ok());
    (manifests.rfind(is_own)).is_some_and(|previous| day(previous) != day(&created.manifest))
}

/// Describes the damage that this run or any earlier command has found, and that still affects a backup.
async fn check_repository(
    repository: &Arc<Repository>,
    created: &Created,
    is_pruned: bool,
) -> Result<Vec<String>> {
    let after_prune;
    let (backups, mut damaged) = if is_pruned {
        after_prune = repository.backups().await?;
        (&after_prune, damage::known(repository, &after_prune).await?)
    } else {
        repair_configuration(repository).await?;
        let mut found = Assessment::default();
        if !created.is_repository_whole {
            found = damage::assess(repository, &created.backups).await?;
            damage::add_lost(repository, found.lost).await?;
        }
        (&created.backups, found.backups)
    };
    let unreadable = backups.iter().filter(|backup| backup.manifest.is_err());
    damaged.extend(unreadable.map(|backup| backup.id.clone()));
    let mut warnings = Vec::new();
    if let Some(newest) = damaged.last() {
        warnings.push(format!(
            "the repository has lost data that its backups need ({} in all, the newest is {newest}): run 'quarry \
             backup verify' for details, and forget those that you give up",
            damaged.len()
        ));
    }
    let source = (created.manifest.cluster, created.manifest.root.inode);
    if let Some(drill) = drills::last(&*repository.store, source).await?
        && drill.wrong > 0
        && backups.iter().any(|backup| backup.id == drill.backup)
    {
        warnings.push(format!(
            "the drill of backup {} failed: run 'quarry backup drill' again to test a newer one",
            drill.backup
        ));
    }
    Ok(warnings)
}
