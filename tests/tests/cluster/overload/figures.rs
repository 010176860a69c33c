//! Measures goodput under overload, fairness, and what moves cost clients. Run by `scripts/bench/overload.sh`.

use super::crowd::{Crowd, Operation};
use super::{add_user, refused, start, status};
use anyhow::{Result, ensure};
use quarry_client::ClientFile;
use quarry_tests::run::wait_until;
use std::time::{Duration, Instant};

/// The clients that saturate the cluster. The overload has ten times as many.
const CLIENTS: usize = 3;

/// Each operation, with the callers per client that saturate a small cluster.
const LOADS: [(Operation, usize); 6] = [
    (Operation::Create, 256),
    (Operation::List, 16),
    (Operation::SmallWrite, 64),
    (Operation::SmallRead, 64),
    (Operation::LargeRead, 2),
    (Operation::LargeWrite, 4),
];

fn scratch() -> std::io::Result<tempfile::TempDir> {
    tempfile::tempdir_in(std::env::var("QUARRY_BENCH_DIR").unwrap_or("/var/tmp".into()))
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
#[ignore = "a benchmark: scripts/bench/overload.sh"]
fn overload() -> Result<()> {
    let scratch = scratch()?;
    let (cluster, file) = start(scratch.path(), 3, 3, &[])?;
    let (crowd, modest) = (
        Crowd::connect(&file, 10 * CLIENTS)?,
        Crowd::connect(&file, 1)?,
    );
    println!(
        "figure | operation | best per s | at 10x / best | afterwards / best | modest beside greedy / alone | modest / a greedy caller | refused | failed"
    );
    let mut refused_before = 0;
    for (operation, callers) in LOADS {
        crowd.prepare(operation)?;
        // Opens the sessions and the connections.
        crowd
            .start(operation, 10 * CLIENTS, 1)
            .finish_after(seconds(1) / 2);
        let best = crowd
            .start(operation, CLIENTS, callers)
            .finish_after(seconds(2));
        let flood = crowd
            .start(operation, 10 * CLIENTS, callers)
            .finish_after(seconds(5));
        let after = crowd
            .start(operation, CLIENTS, callers)
            .finish_after(seconds(2));
        let alone = modest.start(operation, 1, 1).finish_after(seconds(1));
        let greedy_callers = 10 * CLIENTS * callers;
        let greedy = crowd.start(operation, 1, greedy_callers);
        std::thread::sleep(seconds(1) / 2);
        let beside = modest.start(operation, 1, 1).finish_after(seconds(2));
        let greedy = greedy.finish_after(Duration::ZERO);
        let all = [&best, &flood, &after, &alone, &beside, &greedy];
        let errors: Vec<&String> = all.iter().flat_map(|outcome| &outcome.errors).collect();
        let refused_now = refused(&status(&cluster)?);
        println!(
            "figure | {operation:?} | {:.0} | {:.2} | {:.2} | {:.3} | {:.1} | {} | {}",
            best.rate(),
            flood.rate() / best.rate(),
            after.rate() / best.rate(),
            beside.rate() / alone.rate(),
            beside.rate() / (greedy.rate() / greedy_callers as f64),
            refused_now.saturating_sub(refused_before),
            errors.len()
        );
        errors
            .first()
            .inspect(|error| println!("figure | first error: {error}"));
        refused_before = refused_now;
    }
    Ok(())
}

#[test]
#[ignore = "a benchmark: scripts/bench/overload.sh"]
fn moves() -> Result<()> {
    let scratch = scratch()?;
    let (cluster, file) = start(scratch.path(), 1, 4, &[])?;
    let crowd = Crowd::connect(&file, CLIENTS)?;
    crowd.prepare(Operation::LargeRead)?;
    crowd
        .start(Operation::LargeWrite, CLIENTS, 4)
        .finish_after(seconds(8));
    let read = |duration| {
        crowd
            .start(Operation::LargeRead, CLIENTS, 2)
            .finish_after(duration)
    };
    let copied =
        || anyhow::Ok(status(&cluster)?["copied_bytes"].as_u64().unwrap_or(0) as f64 / 1e6);
    let is_moving = || anyhow::Ok(status(&cluster)?["pools"][0]["unclean"] != 0);
    wait_until("the cluster has settled", || Ok(!is_moving()?))?;
    read(seconds(1));
    let before = read(seconds(5));
    let at_first = copied()?;
    cluster.ok(["disk", "drain", "4"])?;
    let during = read(seconds(15));
    let beside_clients = copied()?;
    ensure!(is_moving()?, "the drain ended before the measurement did");
    let idle_at = Instant::now();
    cluster.ok(["disk", "drain", "4", "--wait"])?;
    let idle_rate = (copied()? - beside_clients) / idle_at.elapsed().as_secs_f64();
    let after = read(seconds(5));
    println!(
        "figure | reads during a drain / before and after it: {:.2}; it copied {:.0} MB/s beside them and {idle_rate:.0} MB/s afterwards",
        2.0 * during.rate() / (before.rate() + after.rate()),
        (beside_clients - at_first) / during.took.as_secs_f64(),
    );
    Ok(())
}

#[test]
#[ignore = "a benchmark: scripts/bench/overload.sh users"]
fn users() -> Result<()> {
    const CONNECTIONS: usize = 200;
    let scratch = scratch()?;
    let (cluster, admin) = start(scratch.path(), 1, 3, &[])?;
    cluster.ok(["chmod", "777", "/"])?;
    let connect = |name, uid, clients| {
        Crowd::connect(&ClientFile::load(&add_user(&cluster, name, uid)?)?, clients)
    };
    let gateway = Crowd::connect(&admin, 1)?;
    let pairs = [
        (
            "direct",
            CONNECTIONS,
            connect("anna", 2_001, CONNECTIONS)?,
            connect("bert", 2_002, 1)?,
        ),
        (
            "gateway",
            1,
            gateway.acting_as(2_001)?,
            gateway.acting_as(2_002)?,
        ),
    ];
    println!(
        "figure | operation | route | 800 callers alone, per s | with 1 of another user | with 64 | with 800"
    );
    for operation in [
        Operation::Mkdir,
        Operation::Stat,
        Operation::List,
        Operation::SmallWrite,
    ] {
        gateway.prepare(operation)?;
        for (route, clients, greedy, other) in &pairs {
            other.repeat(operation, 1)?;
            greedy
                .start(operation, *clients, 4)
                .finish_after(seconds(1) / 10);
            let flood = greedy.start(operation, *clients, 800 / clients);
            let cells = [0, 1, 64, 800].map(|callers| {
                let beside = other.start(operation, 1, callers);
                std::thread::sleep(seconds(1) / 4);
                let before = (flood.done(), beside.done());
                std::thread::sleep(seconds(1) / 2);
                let done = (flood.done() - before.0, beside.done() - before.1);
                if callers == 800 {
                    flood.stop();
                }
                let errors = beside.finish_after(Duration::ZERO).errors;
                assert!(errors.is_empty(), "{errors:?}");
                format!("{} + {}", 2 * done.0, 2 * done.1)
            });
            let errors = flood.finish_after(Duration::ZERO).errors;
            ensure!(errors.is_empty(), "{errors:?}");
            println!("figure | {operation:?} | {route} | {}", cells.join(" | "));
        }
    }
    Ok(())
}
