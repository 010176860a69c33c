//! Counts the requests of a list, a backup and a scheduled run in a repository with thousands of backups.

use super::target::Target;
use crate::cluster::Shape;
use crate::world::scripted;
use anyhow::Result;
use quarry_backup::format::manifest::Manifest;
use quarry_backup::format::running::Task;
use quarry_backup::repository::run::Run;
use quarry_backup::repository::writer::{Kind, Writer};
use quarry_backup::repository::{Repository, damage};
use quarry_backup::{create, scheduled};
use quarry_client::{Client, PublishOptions};
use quarry_common::wire::meta::backups::{Job, Origin};
use quarry_common::wire::meta::{Plan, ScheduleChange, When};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const BACKUPS: usize = 4_000;
const REQUESTS_MAX: usize = 50;

/// Adds backups as an earlier release would: each has two packs and an index object, and none writes the cache.
async fn fill(repository: &Arc<Repository>, manifest: &Manifest) -> Result<()> {
    for number in 1..BACKUPS {
        let run = Run::begin(repository, Task::Create).await?;
        let writer = Writer::new(repository.clone(), Arc::default());
        for kind in [Kind::Data, Kind::Tree] {
            let bytes = format!("{kind:?} {number}");
            writer.store(kind, bytes.into()).await?;
        }
        writer.finish(&run.id).await?;
        run.commit(manifest).await?;
        run.end().await;
    }
    Ok(())
}

async fn change(client: &Client, number: usize) -> Result<()> {
    let (path, mut bytes) = (format!("/data/{number}"), vec![0; 2_000]);
    rand::fill(&mut bytes[..]);
    Box::pin(client.publish(path.as_bytes(), &bytes[..], PublishOptions::default())).await?;
    Ok(())
}

/// The most requests that each command has made.
async fn count(client: &Client) -> Result<BTreeMap<&'static str, usize>> {
    let target = Arc::new(Target::default());
    let repository = Arc::new(Repository::init(target.clone(), None).await?);
    client.mkdir(b"/data", 0o755).await?;
    for number in 100..130 {
        change(client, number).await?;
    }
    let progress = Arc::default();
    let (_, first) = create::create(&repository, client, b"/data", None, &progress).await?;
    fill(&repository, &first).await?;
    // This builds the cache and merges the index objects.
    create::create(&repository, client, b"/data", None, &progress).await?;

    let keep = Some("last=5000".to_owned());
    let plan = Plan {
        when: When::Every(365 * 86_400),
        keep: "last=2".into(),
        backup: Some("/target".into()),
        keep_backups: keep.clone(),
    };
    let schedule = client.add_schedule(b"/data", plan).await?;
    (client.change_schedule(&schedule, ScheduleChange::Pause(true))).await?;
    let origin = Origin {
        number: schedule.number,
        keep,
        is_extra: false,
    };
    let mut most = BTreeMap::new();
    let commands = ["list", "create", "schedule", "schedule", "create"];
    for (number, command) in commands.repeat(2).into_iter().enumerate() {
        change(client, number).await?;
        let snapshot = number.to_string().into_bytes();
        client.take_snapshot(b"/data", &snapshot).await?;
        target.requests.store(0, Ordering::Relaxed);
        let repository = Arc::new(Repository::open(target.clone(), || Ok(Vec::new())).await?);
        match command {
            "list" => {
                let backups = repository.backups().await?;
                assert!(backups.len() > BACKUPS);
                assert!(damage::known(&repository, &backups).await?.is_empty());
            }
            "create" => drop(create::create(&repository, client, b"/data", None, &progress).await?),
            _ => {
                let job = Job {
                    path: b"/data".to_vec(),
                    target: "/target".into(),
                    snapshot: Some(snapshot),
                    patterns: Vec::new(),
                    origin: origin.clone(),
                };
                let outcome = Box::pin(scheduled::run(&repository, client, &job)).await?;
                assert_eq!(outcome.warnings, Vec::<String>::new());
            }
        }
        let most = most.entry(command).or_default();
        *most = target.requests.load(Ordering::Relaxed).max(*most);
    }
    Ok(most)
}

#[test]
fn a_run_costs_few_requests_with_thousands_of_backups() {
    let shape = Shape {
        metaservers: 1,
        dataservers: 1,
        ..Shape::default()
    };
    scripted(shape, async |world| {
        let most = Box::pin(count(world.cluster.admin())).await.unwrap();
        println!("requests: {most:?}");
        assert!(most.values().all(|most| *most <= REQUESTS_MAX), "{most:?}");
    });
}
