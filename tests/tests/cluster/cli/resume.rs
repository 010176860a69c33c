//! Transfers of large files continue after an interruption.
//!
//! The library starts each transfer, and drops it at an exact point. The command line then runs it again.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, Transfer, TreeOptions, get_file, put_file};
use quarry_common::wire::meta::{Read, ReadReply};
use quarry_tests::cluster::Sandbox;
use quarry_tests::damage::replicas;
use std::fs::{self, File};
use std::future::poll_fn;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

/// Slightly more than a transfer may repeat.
const INTERRUPTED_AT: u64 = 131 << 20;

/// Starts a cluster with the directory `/home/anna/dir` of an ordinary user, and creates the local file `dir/file`.
fn start_sandbox() -> Result<Sandbox> {
    let sandbox = Sandbox::start(1)?;
    let user = sandbox.path("anna.toml");
    sandbox
        .dev
        .ok(["user", "add", "anna", "--out", &user.to_string_lossy()])?;
    run(&sandbox, "mkdir /home/anna/dir")?;
    fs::create_dir(sandbox.path("dir"))?;
    let file = File::create(sandbox.path("dir/file"))?;
    for number in (0..140).filter(|number| *number != 3) {
        file.write_all_at(&vec![number + 1; 1 << 20], u64::from(number) << 20)?;
    }
    Ok(sandbox)
}

/// Runs a command as the user, and returns its output and its log.
fn run(sandbox: &Sandbox, line: &str) -> Result<String> {
    let mut command = sandbox.command(line);
    command
        .env("QUARRY_CLUSTER", "anna.toml")
        .env("QUARRY_LOG", "quarry_client::tree=info");
    let output = quarry_tests::run::ok(&mut command)?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

fn resumes(sandbox: &Sandbox, line: &str) -> Result<bool> {
    Ok(run(sandbox, line)?.contains("resuming"))
}

fn in_session<T>(sandbox: &Sandbox, body: impl AsyncFnOnce(&Client) -> Result<T>) -> Result<T> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = Client::connect(ClientFile::load(&sandbox.path("anna.toml"))?).await?;
        let done = body(&client).await;
        client.close().await?;
        done
    })
}

fn interrupt<T>(
    sandbox: &Sandbox,
    offset: u64,
    start: impl AsyncFnOnce(&Client, &Transfer) -> quarry_common::Result<T>,
) -> Result<()> {
    in_session(sandbox, async |client| {
        let transfer = Transfer::new(TreeOptions::default(), Arc::default());
        let mut running = Box::pin(start(client, &transfer));
        let is_due = || transfer.progress().bytes.load(Ordering::Relaxed) >= offset;
        let ended = poll_fn(|context| match running.as_mut().poll(context) {
            Poll::Pending if is_due() => Poll::Ready(None),
            polled => polled.map(Some),
        });
        ensure!(ended.await.transpose()?.is_none(), "it was not interrupted");
        Ok(())
    })
}

fn interrupt_put(sandbox: &Sandbox) -> Result<()> {
    interrupt_put_at(sandbox, INTERRUPTED_AT)
}

fn interrupt_put_at(sandbox: &Sandbox, offset: u64) -> Result<()> {
    let from = sandbox.path("dir/file");
    interrupt(sandbox, offset, async |client, transfer| {
        put_file(client, &from, b"/home/anna/dir/file", transfer).await
    })
}

fn interrupt_get(sandbox: &Sandbox) -> Result<()> {
    fs::create_dir_all(sandbox.path("back"))?;
    let to = sandbox.path("back/file");
    interrupt(sandbox, INTERRUPTED_AT, async |client, transfer| {
        get_file(client, b"/home/anna/dir/file", &to, transfer).await
    })
}

fn has_parts(sandbox: &Sandbox) -> Result<bool> {
    in_session(sandbox, async |client| {
        let dir = client.stat(b"/home/anna/dir").await?.inode;
        let deleted = client.read(Read::Removed { dir, after: None }).await?;
        Ok(deleted != ReadReply::Removed(Vec::new()))
    })
}

#[test]
fn transfers_resume_in_a_new_session_and_leave_no_parts() -> Result<()> {
    let sandbox = start_sandbox()?;
    interrupt_put(&sandbox)?;
    ensure!(has_parts(&sandbox)?);
    ensure!(!run(&sandbox, "ls -a /home/anna/dir")?.contains(".quarry"));
    ensure!(!run(&sandbox, "undelete list /home/anna/dir")?.contains(".quarry"));
    ensure!(resumes(&sandbox, "put -r dir /home/anna")?);
    ensure!(!has_parts(&sandbox)?);

    interrupt_get(&sandbox)?;
    ensure!(resumes(
        &sandbox,
        "sync --delete quarry:///home/anna/dir back"
    )?);
    ensure!(fs::read(sandbox.path("back/file"))? == fs::read(sandbox.path("dir/file"))?);
    ensure!(fs::read_dir(sandbox.path("back"))?.count() == 1);
    sandbox.end()
}

#[test]
fn an_upload_resumes_where_undelete_is_off() -> Result<()> {
    let sandbox = start_sandbox()?;
    run(&sandbox, "policy set /home/anna undelete=0")?;
    interrupt_put(&sandbox)?;
    ensure!(resumes(&sandbox, "sync dir quarry:///home/anna/dir")?);
    run(&sandbox, "check dir /home/anna/dir")?;
    ensure!(!has_parts(&sandbox)?);
    sandbox.end()
}

#[test]
fn an_upload_starts_again_if_any_chunk_of_its_part_is_lost() -> Result<()> {
    let mut sandbox = start_sandbox()?;
    // The holes make the chunks short.
    let file = File::create(sandbox.path("dir/file"))?;
    for number in 0..140 {
        file.write_all_at(&vec![number + 1; 1 << 20], u64::from(number) << 21)?;
    }
    interrupt_put_at(&sandbox, 2 * INTERRUPTED_AT)?;
    sandbox.dev.stop()?;
    let replicas = replicas(&sandbox.dev.dir().join("dataserver-1/disk-1"))?;
    let lost = replicas.values().next().context("no chunk")?;
    fs::remove_file(&lost.path)?;
    sandbox.dev.start_again()?;
    let log = run(&sandbox, "put dir/file /home/anna/dir")?;
    ensure!(log.contains("cannot use the part"), "{log}");
    run(&sandbox, "get /home/anna/dir/file back")?;
    ensure!(fs::read(sandbox.path("back"))? == fs::read(sandbox.path("dir/file"))?);
    sandbox.end()
}

#[test]
fn a_changed_source_starts_again() -> Result<()> {
    let sandbox = start_sandbox()?;
    interrupt_put(&sandbox)?;
    let file = File::options().write(true).open(sandbox.path("dir/file"))?;
    let modified = file.metadata()?.modified()?;
    file.write_all_at(b"changed", 5)?;
    file.set_modified(modified)?;
    run(&sandbox, "put dir/file /home/anna/dir")?;
    run(&sandbox, "check dir /home/anna/dir")?;
    ensure!(!has_parts(&sandbox)?);

    interrupt_get(&sandbox)?;
    run(&sandbox, "truncate -s 9 /home/anna/dir/file")?;
    run(&sandbox, "truncate -s 140M /home/anna/dir/file")?;
    ensure!(!resumes(&sandbox, "get /home/anna/dir/file back")?);
    run(&sandbox, "check back /home/anna/dir")?;
    sandbox.end()
}
