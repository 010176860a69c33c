//! Measures the cost of taking snapshots and of writing after one. Run by `scripts/bench/snapshots.sh`.

use anyhow::Result;
use quarry_client::{Client, ClientFile};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Op, RenameMode, SetAttr};
use quarry_tests::cluster::Dev;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// The number of concurrent operations.
const CALLERS: u64 = 128;

/// The number of files in a directory.
const DIR_LEN: u64 = 10_000;

/// The files of each tree that one comparison changes, and the number of turns. The trees alternate, so that background
/// load slows both.
const SOME: u64 = 40_000;
const TURNS: u64 = 20;

/// Runs an operation for each number of a range, and returns the elapsed seconds.
async fn took<F: Future<Output = Result<()>> + Send + 'static>(
    numbers: std::ops::Range<u64>,
    one: impl Fn(u64) -> F + Clone + Send + 'static,
) -> Result<f64> {
    let begun = Instant::now();
    let next = Arc::new(AtomicU64::new(numbers.start));
    let callers: Vec<_> = (0..CALLERS)
        .map(|_| {
            let (next, one) = (next.clone(), one.clone());
            tokio::spawn(async move {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= numbers.end {
                        return anyhow::Ok(());
                    }
                    one(number).await?;
                }
            })
        })
        .collect();
    for caller in callers {
        caller.await??;
    }
    Ok(begun.elapsed().as_secs_f64())
}

/// A tree of files without contents.
#[derive(Clone)]
struct Tree {
    client: Client,
    dirs: Arc<Vec<InodeId>>,
}

impl Tree {
    async fn make(client: &Client, path: &str, files: u64) -> Result<Tree> {
        client.mkdir(path.as_bytes(), 0o755).await?;
        let mut dirs = Vec::new();
        for number in 0..files.div_ceil(DIR_LEN) {
            let path = format!("{path}/{number}");
            dirs.push(client.mkdir(path.as_bytes(), 0o755).await?.inode);
        }
        let (client, dirs) = (client.clone(), Arc::new(dirs));
        let tree = Tree { client, dirs };
        let create = tree.clone();
        let took = took(0..files, move |number| create.clone().create(number, "")).await?;
        let rate = files as f64 / took;
        println!("figure | {files} files | {rate:.0} created a second");
        Ok(tree)
    }

    async fn create(self, number: u64, before: &str) -> Result<()> {
        let op = Op::Create {
            parent: self.dirs[(number / DIR_LEN) as usize],
            name: format!("{before}{number}").into_bytes(),
            mode: 0o600.into(),
            exclusive: true,
        };
        Ok(self.client.mutate(op).await.map(drop)?)
    }

    /// Changes the mode of a file by name, which includes a lookup.
    async fn change(self, number: u64) -> Result<()> {
        let dir = self.dirs[(number / DIR_LEN) as usize];
        let inode = self
            .client
            .lookup(dir, number.to_string().as_bytes())
            .await?
            .inode;
        let set = SetAttr {
            mode: Some(0o640),
            ..SetAttr::default()
        };
        Ok(self
            .client
            .mutate(Op::SetAttr { inode, set })
            .await
            .map(drop)?)
    }

    async fn rename(self, number: u64) -> Result<()> {
        let dir = self.dirs[(number / DIR_LEN) as usize];
        let op = Op::Rename {
            from: dir,
            from_name: number.to_string().into_bytes(),
            to: dir,
            to_name: format!("{number}-").into_bytes(),
            mode: RenameMode::NoReplace,
        };
        Ok(self.client.mutate(op).await.map(drop)?)
    }
}

/// Runs each operation in both trees alternately, on the unchanged files of comparison `part`, and prints the times.
async fn compare(what: &str, part: u64, plain: &Tree, held: &Tree) -> Result<()> {
    type Do = fn(Tree, u64) -> Pin<Box<dyn Future<Output = Result<()>> + Send>>;
    let kinds: [(&str, Do); 3] = [
        ("created", |tree, number| {
            Box::pin(tree.create(number, "new-"))
        }),
        ("looked up and changed", |tree, number| {
            Box::pin(tree.change(number))
        }),
        ("renamed", |tree, number| Box::pin(tree.rename(number))),
    ];
    let mut seconds = [[0.0; 2]; 3];
    for turn in 0..TURNS {
        let first = part * SOME + turn * SOME / TURNS;
        for (sums, (_, act)) in seconds.iter_mut().zip(kinds) {
            for (sum, tree) in sums.iter_mut().zip([plain, held]) {
                let (tree, files) = (tree.clone(), first..first + SOME / TURNS);
                *sum += took(files, move |number| act(tree.clone(), number)).await?;
            }
        }
    }
    for ((kind, _), [plain, held]) in kinds.iter().zip(seconds) {
        println!(
            "figure | {what} | {:.0} {kind} a second, {:.0} beside it: {:+.0} %",
            SOME as f64 / held,
            SOME as f64 / plain,
            (plain / held - 1.0) * 100.0
        );
    }
    Ok(())
}

async fn snapshots(client: &Client, dir: &str, count: usize) -> Result<()> {
    let mut took = Vec::with_capacity(count);
    for number in 0..count {
        let begun = Instant::now();
        let name = format!("{count}-{number}");
        client
            .take_snapshot(dir.as_bytes(), name.as_bytes())
            .await?;
        took.push(begun.elapsed().as_secs_f64() * 1e3);
    }
    took.sort_by(f64::total_cmp);
    println!(
        "figure | {count} snapshots of {dir} | {:.1} ms each (median), {:.1} ms the slowest",
        took[count / 2],
        took[count - 1]
    );
    Ok(())
}

#[test]
#[ignore = "makes a million files: scripts/bench/snapshots.sh"]
fn figures_of_snapshots() -> Result<()> {
    let files = match std::env::var("QUARRY_FILES") {
        Ok(files) => files.parse::<u64>()?.max(10 * SOME),
        Err(_) => 1_000_000,
    };
    let scratch =
        tempfile::tempdir_in(std::env::var("QUARRY_BENCH_DIR").unwrap_or("/var/tmp".into()))?;
    let dev = Dev::start(&scratch.path().join("cluster"), 1)?;
    let file = ClientFile::load(&dev.client_file())?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = Client::connect(file).await?;
        client.mkdir(b"/other", 0o755).await?;
        let plain = Tree::make(&client, "/plain", files / 2).await?;
        let held = Tree::make(&client, "/tree", files / 2).await?;
        compare("no snapshots", 0, &plain, &held).await?;
        snapshots(&client, "/tree", 1).await?;
        compare("all of it is in one snapshot", 1, &plain, &held).await?;
        snapshots(&client, "/other", 1_000).await?;
        let what = "and there are 1,000 of another directory";
        compare(what, 2, &plain, &held).await?;
        snapshots(&client, "/tree", 1_000).await?;
        compare("all of it is in 1,001 snapshots", 3, &plain, &held).await?;
        compare("the same, again", 4, &plain, &held).await?;
        client.close().await?;
        Ok(())
    })
}
