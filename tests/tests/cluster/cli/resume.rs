//! Transfers of large files continue after an interruption.
//!
//! The library starts each transfer, and drops it at an exact point. The command line then runs it again.

use anyhow::{Result, ensure};
use quarry_client::{Client, ClientFile, Transfer, TreeOptions, get_file, put_file};
use quarry_common::wire::meta::{Read, ReadReply};
use quarry_tests::cluster::Sandbox;
use std::fs::{self, File};
use std::future::poll_fn;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

/// Slightly more than a transfer may repeat.
const INTERRUPTED_AT: u64 = 131 << 20;

/// A cluster with the directory `/home/anna/dir` of an ordinary user, and the local file `dir/file`.
struct World(Sandbox);

impl World {
    fn new() -> Result<World> {
        let world = World(Sandbox::start(1)?);
        let user = world.path("anna.toml");
        world
            .0
            .dev
            .ok(["user", "add", "anna", "--out", &user.to_string_lossy()])?;
        world.run("mkdir /home/anna/dir")?;
        fs::create_dir(world.path("dir"))?;
        let file = File::create(world.path("dir/file"))?;
        for number in (0..140).filter(|number| *number != 3) {
            file.write_all_at(&vec![number + 1; 1 << 20], u64::from(number) << 20)?;
        }
        Ok(world)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.scratch.path().join(name)
    }

    /// Runs a command as the user, and returns its output and its log.
    fn run(&self, line: &str) -> Result<String> {
        let mut command = self.0.dev.quarry(line.split(' '));
        command
            .current_dir(self.path(""))
            .env("QUARRY_CLUSTER", "anna.toml")
            .env("QUARRY_LOG", "quarry_client::tree=info");
        let output = quarry_tests::run::ok(&mut command)?;
        Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
    }

    fn resumes(&self, line: &str) -> Result<bool> {
        Ok(self.run(line)?.contains("resuming"))
    }

    fn in_session<T>(&self, body: impl AsyncFnOnce(&Client) -> Result<T>) -> Result<T> {
        tokio::runtime::Runtime::new()?.block_on(async {
            let client = Client::connect(ClientFile::load(&self.path("anna.toml"))?).await?;
            let done = body(&client).await;
            client.close().await?;
            done
        })
    }

    fn interrupt<T>(
        &self,
        start: impl AsyncFnOnce(&Client, &Transfer) -> quarry_common::Result<T>,
    ) -> Result<()> {
        self.in_session(async |client| {
            let transfer = Transfer::new(TreeOptions::default(), Arc::default());
            let mut running = Box::pin(start(client, &transfer));
            let is_due = || transfer.progress().bytes.load(Ordering::Relaxed) >= INTERRUPTED_AT;
            let ended = poll_fn(|context| match running.as_mut().poll(context) {
                Poll::Pending if is_due() => Poll::Ready(None),
                polled => polled.map(Some),
            });
            ensure!(ended.await.transpose()?.is_none(), "it was not interrupted");
            Ok(())
        })
    }

    fn interrupt_put(&self) -> Result<()> {
        let from = self.path("dir/file");
        self.interrupt(async |client, transfer| {
            put_file(client, &from, b"/home/anna/dir/file", transfer).await
        })
    }

    fn interrupt_get(&self) -> Result<()> {
        fs::create_dir_all(self.path("back"))?;
        let to = self.path("back/file");
        self.interrupt(async |client, transfer| {
            get_file(client, b"/home/anna/dir/file", &to, transfer).await
        })
    }

    fn has_parts(&self) -> Result<bool> {
        self.in_session(async |client| {
            let dir = client.stat(b"/home/anna/dir").await?.inode;
            let deleted = client.read(Read::Removed { dir, after: None }).await?;
            Ok(deleted != ReadReply::Removed(Vec::new()))
        })
    }
}

#[test]
fn transfers_resume_in_a_new_session_and_leave_no_parts() -> Result<()> {
    let world = World::new()?;
    world.interrupt_put()?;
    ensure!(world.has_parts()?);
    ensure!(!world.run("ls -a /home/anna/dir")?.contains(".quarry"));
    ensure!(
        !world
            .run("undelete list /home/anna/dir")?
            .contains(".quarry")
    );
    ensure!(world.resumes("put -r dir /home/anna")?);
    ensure!(!world.has_parts()?);

    world.interrupt_get()?;
    ensure!(world.resumes("sync --delete quarry:///home/anna/dir back")?);
    ensure!(fs::read(world.path("back/file"))? == fs::read(world.path("dir/file"))?);
    ensure!(fs::read_dir(world.path("back"))?.count() == 1);
    world.0.end()
}

#[test]
fn an_upload_resumes_where_undelete_is_off() -> Result<()> {
    let world = World::new()?;
    world.run("policy set /home/anna undelete=0")?;
    world.interrupt_put()?;
    ensure!(world.resumes("sync dir quarry:///home/anna/dir")?);
    world.run("check dir /home/anna/dir")?;
    ensure!(!world.has_parts()?);
    world.0.end()
}

#[test]
fn a_changed_source_starts_again() -> Result<()> {
    let world = World::new()?;
    world.interrupt_put()?;
    let file = File::options().write(true).open(world.path("dir/file"))?;
    let modified = file.metadata()?.modified()?;
    file.write_all_at(b"changed", 5)?;
    file.set_modified(modified)?;
    world.run("put dir/file /home/anna/dir")?;
    world.run("check dir /home/anna/dir")?;
    ensure!(!world.has_parts()?);

    world.interrupt_get()?;
    world.run("truncate -s 9 /home/anna/dir/file")?;
    world.run("truncate -s 140M /home/anna/dir/file")?;
    ensure!(!world.resumes("get /home/anna/dir/file back")?);
    world.run("check back /home/anna/dir")?;
    world.0.end()
}
