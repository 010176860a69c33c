//! Backups of a real cluster restore exactly, after interruptions, damage and concurrent work. The unit tests of the
//! backup crate cover store faults at every call and all combinations of concurrent operations.

mod proxy;
mod s3;
mod script;
mod targets;

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile};
use quarry_tests::cluster::Dev;
use quarry_tests::compare::assert_same;
use quarry_tests::generator::{Scale, make};
use quarry_tests::mounts::Mount;
use quarry_tests::power::LoopDisk;
use quarry_tests::run::{json, ok, utf8, wait_until};
use quarry_tests::scenarios;
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, tcgetattr};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A program that `scripts/setup/backup-tools.sh` has installed.
fn tool(name: &str) -> Result<Command> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = cache.or_else(home).context("there is a HOME")?;
    let program = cache.join("quarry/backup-tools/bin").join(name);
    let missing = "run scripts/setup/backup-tools.sh first";
    fs::metadata(&program).with_context(|| format!("{}: {missing}", program.display()))?;
    Ok(Command::new(program))
}

/// Kills a command as soon as the condition holds.
fn kill_when(mut command: Command, is_met: impl FnMut() -> Result<bool>) -> Result<()> {
    let mut process = command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let seen = wait_until("something to kill", is_met);
    process.kill()?;
    let ended = process.wait()?;
    seen?;
    ensure!(
        ended.code().is_none(),
        "{command:?} had ended ({ended}): nothing was tested"
    );
    Ok(())
}

/// Whether there are files in a directory, or below it.
fn has_files(folder: &Path) -> bool {
    let Ok(entries) = fs::read_dir(folder) else {
        return false;
    };
    entries
        .map_while(Result::ok)
        .any(|entry| match entry.file_type() {
            Ok(kind) if kind.is_dir() => has_files(&entry.path()),
            found => found.is_ok(),
        })
}

/// A cluster and a backup repository.
struct World {
    dev: Dev,
    scratch: PathBuf,
    target: String,
    _disk: Option<(LoopDisk, tempfile::TempDir)>,
}

impl World {
    /// A cluster with a generated tree at `/tree`, and an empty repository.
    fn start() -> Result<World> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
        let world = World {
            dev: Dev::start_with(&disk.path().join("cluster"), 1, &["--processes"])?,
            scratch: scratch.path().to_owned(),
            target: utf8(&scratch.path().join("backups"))?.to_owned(),
            _disk: Some((disk, scratch)),
        };
        make(&world.scratch.join("tree"), 20_261_221, Scale::Medium)?;
        world.dev.ok(["put", "-r", &world.at("tree")?, "/"])?;
        ok(&mut world.backup(&["init", &world.target]))?;
        Ok(world)
    }

    fn end(mut self) -> Result<()> {
        self.dev.stop()
    }

    fn at(&self, name: &str) -> Result<String> {
        Ok(utf8(&self.scratch.join(name))?.to_owned())
    }

    fn backup(&self, args: &[&str]) -> Command {
        self.dev.quarry(["backup"].iter().chain(args))
    }

    fn create(&self) -> Result<Value> {
        json(&mut self.backup(&["create", "--json", "/tree", &self.target]))
    }

    fn list(&self) -> Result<Vec<Value>> {
        let list = json(&mut self.backup(&["list", "--json", &self.target]))?;
        list.as_array().cloned().context("a list")
    }

    fn is_restored(&self, backup: &str, expected: &str) -> Result<()> {
        let (target, to) = (format!("{}:{backup}", self.target), self.at("restored")?);
        ok(&mut self.backup(&["restore", &target, &to]))?;
        assert_same(&self.scratch.join(expected), Path::new(&to))?;
        Ok(fs::remove_dir_all(to)?)
    }

    /// The names of a directory's snapshots, each with its holds.
    fn snapshots(&self, dir: &str) -> Result<Vec<(String, Vec<String>)>> {
        let file = ClientFile::load(&self.dev.client_file())?;
        let runtime = tokio::runtime::Runtime::new()?;
        let all = runtime.block_on(async {
            let client = Client::connect(file).await?;
            let all = client.snapshots(dir.as_bytes()).await?;
            client.close().await?;
            anyhow::Ok(all)
        })?;
        let all = all.into_iter();
        all.map(|it| Ok((String::from_utf8(it.name)?, it.holds)))
            .collect()
    }
}

scenarios! {
    world = World::start();
    a_repository_survives_interruptions_damage_and_pruning: life_of_a_repository(&world);
    // Where a scenario has two steps, the second uses the files of the first.
    other_users_back_up_and_a_cluster_holds_a_repository: others(&world).and_then(|()| in_a_cluster(&world));
    a_second_implementation_restores_and_keys_unlock: another_program_restores_it(&world).and_then(|()| a_key_opens_it(&world));
    a_second_implementation_restores_acls: another_program_restores_acls(&world);
    the_script_restores_what_the_command_does: script::compare_on_damaged_repositories(&world);
    a_scheduled_backup_ends_with_its_metaserver: a_killed_metaserver_leaves_no_process(&world);
}

/// Each step needs the backups that the steps before it left.
fn life_of_a_repository(world: &World) -> Result<()> {
    let first = interrupted_backup(world)?;
    let second = little_is_read(world, &first)?;
    backup_contents_are_listed(world, &second)?;
    interrupted_restores(world)?;
    at_once(world)?;
    damage(world, &first)?;
    drills(world, &second)?;
    forgotten(world)?;
    full(world)
}

/// A killed backup is not listed, and the next one reuses its blobs. Returns the id of that one.
fn interrupted_backup(world: &World) -> Result<String> {
    let packs = Path::new(&world.target).join("packs");
    let create = world.backup(&["create", "/tree", &world.target]);
    kill_when(create, || Ok(has_files(&packs)))?;
    ensure!(world.list()?.is_empty());
    let made = world.create()?;
    let len = |key: &str| made[key].as_u64().context("a number");
    ensure!(len("added")? + (16 << 20) < len("bytes")?, "{made}");
    let id = made["id"].as_str().context("an id")?.to_owned();
    // Of the snapshots of both runs, only the latest remains.
    let snapshots = world.snapshots("/tree")?;
    ensure!(
        snapshots.len() == 1 && snapshots[0].0 == format!("backup-{id}"),
        "{snapshots:?}"
    );
    ensure!(snapshots[0].1.len() == 1, "{snapshots:?}");
    world.is_restored(&id, "tree")?;
    Ok(id)
}

/// A backup without changes reads no file data, so it works without the dataserver. Returns the id of a later one with
/// changes.
fn little_is_read(world: &World, first: &str) -> Result<String> {
    let dev = &world.dev;
    dev.dev(&["kill", "data-1"])?;
    let same = world.create()?;
    dev.dev(&["start", "data-1"])?;
    ensure!(
        same["added"] == 0 && same["bytes"].as_u64() > Some(190 << 20),
        "{same}"
    );

    dev.ok(["put", "/etc/passwd", "/tree/many/new"])?;
    dev.ok(["put", "/etc/passwd", "/tree/lengths/255"])?;
    dev.ok(["mv", "/tree/links", "/tree/many/links"])?;
    dev.ok(["rm", "-r", "/tree/modes"])?;
    dev.ok(["chmod", "750", "/tree/names"])?;
    dev.ok(["get", "-r", "/tree", &world.at("changed")?])?;
    let made = world.create()?;
    ensure!(made["added"].as_u64() < Some(1 << 20), "{made}");
    let id = made["id"].as_str().context("an id")?.to_owned();
    world.is_restored(&id, "changed")?;
    world.is_restored(first, "tree")?;
    ensure!(world.snapshots("/tree")?.len() == 1);
    Ok(id)
}

/// A directory of a backup is listed with the paths that a restore takes.
fn backup_contents_are_listed(world: &World, id: &str) -> Result<()> {
    let target = format!("{}:{id}", world.target);
    let show = |path: &str| json(&mut world.backup(&["show", "--json", &target, path]));
    let top = show("/")?;
    let mut names = top.as_array().context("a list")?.iter();
    let names = names.find(|one| one["path"] == "/names");
    let names = names.context("/names")?;
    ensure!(
        names["kind"] == "directory" && names["mode"] == "0750",
        "{names}"
    );
    let many = show("/many/")?;
    let expected = fs::read_dir(world.scratch.join("changed/many"))?.count();
    ensure!(
        many.as_array().map(Vec::len) == Some(expected),
        "{expected}: {many}"
    );
    let file = show("/many/new")?;
    ensure!(
        many.as_array().is_some_and(|all| all.contains(&file[0])),
        "{file}: {many}"
    );
    ensure!(
        file[0]["size"] == fs::metadata("/etc/passwd")?.len(),
        "{file}"
    );

    let listed = ok(&mut world.backup(&["show", &target, "/many"]))?;
    let listed = String::from_utf8(listed.stdout)?;
    let is_new = |line: &str| line.starts_with("-rw") && line.ends_with(" new");
    ensure!(listed.lines().any(is_new), "{listed}");
    for path in ["/many/none", "/many/new/none"] {
        let said = world.dev.refused(["backup", "show", &target, path])?;
        ensure!(
            said.contains(&format!("{path}: not in the backup")),
            "{said}"
        );
    }
    Ok(())
}

/// A killed restore can be repeated, to a local disk and into the cluster.
fn interrupted_restores(world: &World) -> Result<()> {
    let to = world.at("local")?;
    let restore = || world.backup(&["restore", &world.target, &to]);
    kill_when(restore(), || Ok(has_files(Path::new(&to))))?;
    ok(&mut restore())?;
    assert_same(&world.scratch.join("changed"), Path::new(&to))?;
    // A repeated restore also corrects permissions.
    fs::set_permissions(
        Path::new(&to).join("many/new"),
        fs::Permissions::from_mode(0o7),
    )?;
    ok(&mut restore())?;
    assert_same(&world.scratch.join("changed"), Path::new(&to))?;

    let restore = || world.backup(&["restore", &world.target, "quarry:///back"]);
    let is_begun = || {
        let listed = world.dev.quarry(["ls", "/back"]).output()?;
        Ok(!listed.stdout.is_empty())
    };
    kill_when(restore(), is_begun)?;
    ok(&mut restore())?;
    let back = world.at("back")?;
    world.dev.ok(["get", "-r", "/back", &back])?;
    assert_same(&world.scratch.join("changed"), Path::new(&back))?;
    // A different file at the destination is kept and reported.
    fs::write(Path::new(&to).join("many/new"), "mine")?;
    let again = world
        .dev
        .refused(["backup", "restore", &world.target, &to])?;
    ensure!(
        again.contains("many/new") && again.lines().count() == 2,
        "{again}"
    );
    ensure!(fs::read(Path::new(&to).join("many/new"))? == b"mine");
    Ok(())
}

/// Two concurrent backups do not interfere.
fn at_once(world: &World) -> Result<()> {
    let before = world.list()?.len();
    world.dev.ok(["put", "/etc/services", "/tree/many/newer"])?;
    let create = || world.backup(&["create", "/tree", &world.target]).spawn();
    let both = [create()?, create()?];
    for mut one in both {
        ensure!(one.wait()?.success());
    }
    let listed = world.list()?;
    ensure!(listed.len() == before + 2, "{listed:?}");
    ensure!(world.snapshots("/tree")?.len() == 1);
    ok(&mut world.backup(&["verify", "--deep", &world.target])).map(drop)
}

/// A damaged pack is reported with the affected files, and repaired by the next backup and prune.
fn damage(world: &World, first: &str) -> Result<()> {
    let packs = fs::read_dir(Path::new(&world.target).join("packs"))?;
    let mut packs: Vec<_> = packs.collect::<Result<_, _>>()?;
    packs.sort_by_key(|pack| pack.metadata().map_or(0, |meta| meta.len()));
    let pack = packs.last().context("a pack")?;
    let file = fs::File::options()
        .read(true)
        .write(true)
        .open(pack.path())?;
    let mut byte = [0];
    let middle = file.metadata()?.len() / 2;
    file.read_exact_at(&mut byte, middle)?;
    file.write_all_at(&[byte[0] ^ 1], middle)?;

    let output = world
        .backup(&["verify", "--deep", &world.target])
        .output()?;
    let found = String::from_utf8(output.stdout)?;
    let name = pack.file_name();
    ensure!(output.status.code() == Some(1), "{found}");
    ensure!(
        found.contains(utf8(name.as_ref())?) && found.contains("has lost 1 file"),
        "{found}"
    );
    // A drill finds it as well.
    world
        .dev
        .refused(["backup", "drill", &format!("{}:{first}", world.target)])?;
    let made = world.create()?;
    ensure!(made["added"].as_u64() > Some(1 << 18), "{made}");
    ok(&mut world.backup(&["prune", "--now", &world.target]))?;
    ok(&mut world.backup(&["verify", "--deep", &world.target]))?;
    world.is_restored(first, "tree")?;
    ok(&mut world.backup(&["prune", "--keep", "1d", "--now", &world.target]))?;
    ensure!(world.list()?.len() <= 2);
    ok(&mut world.backup(&["verify", "--deep", &world.target])).map(drop)
}

/// A forgotten backup is no longer listed, and the others are intact.
fn forgotten(world: &World) -> Result<()> {
    let made = world.create()?;
    let id = made["id"].as_str().context("an id")?;
    let target = format!("{}:{id}", world.target);
    let shown = json(&mut world.backup(&["show", "--json", &target]))?;
    ensure!(shown["id"] == id, "{shown}");
    let before = world.list()?.len();
    ok(&mut world.backup(&["forget", &target]))?;
    ensure!(world.list()?.len() == before - 1);
    let said = world.dev.refused(["backup", "show", &target])?;
    ensure!(said.contains("no such backup"), "{said}");
    ok(&mut world.backup(&["verify", "--deep", &world.target])).map(drop)
}

/// A drill compares with the snapshot, and without a cluster with hashes.
fn drills(world: &World, gone: &str) -> Result<()> {
    let drill = |mut command: Command| -> Result<String> {
        Ok(String::from_utf8(
            ok(command.env("TMPDIR", &world.scratch))?.stdout,
        )?)
    };
    let said = drill(world.backup(&["drill", &world.target]))?;
    ensure!(
        said.contains("compared with its snapshot: no differences"),
        "{said}"
    );
    let mut alone = world.backup(&["drill", &world.target]);
    alone.env("QUARRY_CLUSTER", world.at("none")?);
    let said = drill(alone)?;
    ensure!(said.contains("hashes only"), "{said}");
    let forgotten = format!("{}:{gone}", world.target);
    let said = world.dev.refused(["backup", "drill", &forgotten])?;
    ensure!(said.contains("no such backup"), "{said}");
    Ok(())
}

/// A user who does not own a directory can back up a snapshot that its owner has taken.
fn others(world: &World) -> Result<()> {
    let file = world.at("anna.toml")?;
    world
        .dev
        .ok(["user", "add", "anna", "--uid", "4321", "--out", &file])?;
    world.dev.ok(["mkdir", "/shared"])?;
    world.dev.ok(["put", "/etc/passwd", "/shared/file"])?;
    world.dev.ok(["put", "/etc/passwd", "/shared/closed"])?;
    world
        .dev
        .ok(["xattr", "set", "/shared/closed", "trusted.of", "admins"])?;
    let annas = world.at("annas")?;
    let as_anna = |args: &[&str]| {
        let mut command = world.backup(args);
        command.env("QUARRY_CLUSTER", &file);
        command
    };
    ok(&mut as_anna(&["init", &annas]))?;
    let refused = as_anna(&["create", "/shared", &annas]).output()?;
    let said = String::from_utf8(refused.stderr)?;
    ensure!(
        refused.status.code() == Some(1) && said.contains("--at NAME"),
        "{said}"
    );
    world.dev.ok(["snapshot", "create", "/shared", "monday"])?;
    world.dev.ok(["rm", "/shared/file"])?;
    for _ in 0..2 {
        ok(&mut as_anna(&[
            "create", "--at", "monday", "/shared", &annas,
        ]))?;
    }
    let to = world.at("monday")?;
    ok(&mut as_anna(&["restore", &annas, "/file", &to]))?;
    ensure!(fs::read(&to)? == fs::read("/etc/passwd")?);

    // A later backup by an admin includes the files that she cannot read.
    ok(&mut world.backup(&["create", "--at", "monday", "/shared", &annas]))?;
    ok(&mut world.backup(&["restore", &annas, "quarry:///admins"]))?;
    let value = world
        .dev
        .ok(["xattr", "get", "/admins/closed", "trusted.of"])?;
    ensure!(value.stdout.starts_with(b"admins"), "{value:?}");

    // A file that she can no longer read keeps its previous version in her backup.
    world.dev.ok(["truncate", "-s", "5", "/shared/closed"])?;
    world.dev.ok(["chmod", "600", "/shared/closed"])?;
    world.dev.ok(["snapshot", "create", "/shared", "tuesday"])?;
    let create = as_anna(&["create", "--at", "tuesday", "/shared", &annas]).output()?;
    let said = String::from_utf8(create.stderr)?;
    ensure!(
        create.status.code() == Some(3) && said.contains("/shared/closed"),
        "{said}"
    );
    let to = world.at("tuesday")?;
    ensure!(as_anna(&["restore", &annas, &to]).output()?.status.code() == Some(3));
    ensure!(fs::read(Path::new(&to).join("closed"))? == fs::read("/etc/passwd")?);
    Ok(())
}

/// A directory of a cluster can hold a repository too.
fn in_a_cluster(world: &World) -> Result<()> {
    let target = "quarry:///backups/one";
    ok(&mut world.backup(&["init", target]))?;
    ok(&mut world.backup(&["create", "/tree/names", target]))?;
    ok(&mut world.backup(&["verify", "--deep", target]))?;
    let to = world.at("names")?;
    ok(&mut world.backup(&["restore", target, &to]))?;
    assert_same(&world.scratch.join("tree/names"), Path::new(&to))?;
    let refused = |args: &[&str]| world.dev.refused(["backup"].iter().chain(args));
    ensure!(refused(&["create", "/backups", target])?.contains("is inside /backups,"));
    ok(&mut world.backup(&["create", "/shared", target]))?;
    let said = refused(&["restore", target, &to])?;
    ensure!(
        said.contains("several directories (/tree/names, /shared)"),
        "{said}"
    );
    // A drill chooses the newest backup.
    let mut drill = world.backup(&["drill", target]);
    let drilled = ok(drill.env("TMPDIR", &world.scratch))?;
    let said = String::from_utf8([drilled.stdout, drilled.stderr].concat())?;
    ensure!(
        said.contains(" of /shared: ") && said.contains(&format!("{target}:ID")),
        "{said}"
    );
    Ok(())
}

/// An independent implementation of docs/internals/formats.md restores a backup, with and without a password.
fn another_program_restores_it(world: &World) -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/restore-backup.py");
    make(&world.scratch.join("plain"), 3, Scale::Small)?;
    world.dev.ok(["put", "-r", &world.at("plain")?, "/"])?;
    world.dev.ok(["snapshot", "create", "/plain", "right"])?;
    for (name, more) in [("open", None), ("sealed", Some("--encrypt"))] {
        let target = world.at(name)?;
        let backup = |args: &[&str]| {
            let mut command = world.backup(args);
            if more.is_some() {
                command.env("QUARRY_BACKUP_PASSWORD", "open sesame");
            }
            command
        };
        ok(backup(&["init", &target]).args(more))?;
        world.dev.ok(["mkdir", "/plain/wrong"])?;
        world.dev.ok(["snapshot", "create", "/plain", name])?;
        world
            .dev
            .ok(["snapshot", "restore", "/plain", "--at", "right"])?;
        ok(&mut backup(&["create", "/plain", &target]))?;
        // Neither a late backup of an older snapshot nor a forgotten one is the newest.
        ok(&mut backup(&["create", "--at", name, "/plain", &target]))?;
        let empty = json(&mut backup(&[
            "create",
            "--json",
            "--exclude=*",
            "/plain",
            &target,
        ]))?;
        ok(&mut backup(&[
            "forget",
            &format!("{target}:{}", empty["id"].as_str().context("an id")?),
        ]))?;
        let to = world.at(&format!("{name} restored"))?;
        let mut python = tool("python3")?;
        python.env("QUARRY_BACKUP_PASSWORD", "open sesame");
        ok(python.args([script.as_os_str(), target.as_ref(), to.as_ref()]))?;
        assert_same(&world.scratch.join("plain"), Path::new(&to))?;
    }
    // A password is refused for an unencrypted repository.
    let mut create = world.backup(&["create", "/plain", &world.at("open")?]);
    let refused = create.env("QUARRY_BACKUP_PASSWORD", "x").output()?;
    let said = String::from_utf8(refused.stderr)?;
    ensure!(
        refused.status.code() == Some(1) && said.contains("is not encrypted"),
        "{said}"
    );
    Ok(())
}

/// The mode of a file with an ACL holds the mask, so without the ACL its group would get those rights.
fn another_program_restores_acls(world: &World) -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/restore-backup.py");
    world.dev.ok(["mkdir", "/acls"])?;
    world.dev.ok(["put", "/etc/passwd", "/acls/file"])?;
    world.dev.ok(["chmod", "600", "/acls/file"])?;
    world.dev.ok(["acl", "set", "user:1500:rw", "/acls/file"])?;
    let target = world.at("acls")?;
    ok(&mut world.backup(&["init", &target]))?;
    ok(&mut world.backup(&["create", "/acls", &target]))?;
    let (by_quarry, by_script) = (world.at("acls by quarry")?, world.at("acls by script")?);
    ok(&mut world.backup(&["restore", &target, &by_quarry]))?;
    ok(tool("python3")?.args([utf8(&script)?, &target, &by_script]))?;
    let acl_in = |top: &str| -> Result<Vec<u8>> {
        let mut value = [0; 256];
        let name = "system.posix_acl_access";
        let len = rustix::fs::getxattr(format!("{top}/file"), name, &mut value[..])?;
        Ok(value[..len].to_vec())
    };
    ensure!(acl_in(&by_script)? == acl_in(&by_quarry)?);
    assert_same(Path::new(&by_quarry), Path::new(&by_script))
}

/// The key file from `init` replaces the password. Without either, the repository is unreadable.
fn a_key_opens_it(world: &World) -> Result<()> {
    let (target, key) = (world.at("locked")?, world.at("key")?);
    ok(&mut world.backup(&["init", "--new-key", &key, &target]))?;
    ensure!(fs::metadata(&key)?.permissions().mode() & 0o777 == 0o600);
    let with_key = ["--password-file", &key];
    ok(world.backup(&["create", "/plain", &target]).args(with_key))?;
    let to = world.at("unlocked")?;
    ok(world.backup(&["restore", &target, &to]).args(with_key))?;
    // Each repository can have its own password.
    let passwords = world.at("passwords.toml")?;
    let text = fs::read_to_string(&key)?;
    fs::write(&passwords, format!("\"{target}\" = \"{}\"\n", text.trim()))?;
    for target in [&format!("{target}/"), &world.at("open")?] {
        let mut list = world.backup(&["list", target]);
        ok(list.env("QUARRY_BACKUP_PASSWORDS", &passwords))?;
    }
    // The error must not quote the bad line, which may hold a password.
    fs::write(&passwords, "\"/a\" = \"b\"\n\"/b\" = 12345\n")?;
    let mut list = world.backup(&["list", &target]);
    let refused = list.env("QUARRY_BACKUP_PASSWORDS", &passwords).output()?;
    let said = String::from_utf8(refused.stderr)?;
    ensure!(said.contains("line 2") && !said.contains("12345"), "{said}");
    assert_same(&world.scratch.join("plain"), Path::new(&to))?;
    let said = world.dev.refused(["backup", "list", &target])?;
    ensure!(said.contains("--password-file"), "{said}");
    let init = ["backup", "init", "--new-key", &key, &world.at("another")?];
    let said = world.dev.refused(init)?;
    ensure!(said.contains("already exists"), "{said}");
    the_question_for_a_password_is_interrupted(world, &target)
}

/// Ctrl-C needs no Enter, and the terminal's echo is restored.
fn the_question_for_a_password_is_interrupted(world: &World, target: &str) -> Result<()> {
    let person = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY)?;
    unlockpt(&person)?;
    let name = ptsname(&person, Vec::new())?;
    let flags = OFlags::RDWR | OFlags::NOCTTY;
    let terminal = rustix::fs::open(name.as_c_str(), flags, Mode::empty())?;
    let is_shown = || -> Result<bool> {
        let modes = tcgetattr(&terminal)?.local_modes;
        Ok(modes.contains(LocalModes::ECHO))
    };
    let mut list = world.backup(&["list", target]);
    list.stdin(terminal.try_clone()?).stderr(Stdio::null());
    let mut list = list.spawn()?;
    wait_until("the question", || Ok(!is_shown()?))?;
    rustix::io::write(&person, b"\x03")?;
    wait_until("its end", || Ok(list.try_wait()?.is_some()))?;
    ensure!(list.wait()?.code() == Some(130) && is_shown()?);
    Ok(())
}

/// Whether a process is writing a backup to `target`.
fn is_made(target: &str) -> Result<bool> {
    for process in fs::read_dir("/proc")? {
        // A process may have exited meanwhile.
        let words = fs::read(process?.path().join("cmdline")).unwrap_or_default();
        let mut words = words.split(|byte| *byte == 0);
        if words.any(|word| word == b"create") && words.any(|word| word == target.as_bytes()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The process of a scheduled backup exits with its metaserver, and the backup runs after the restart.
fn a_killed_metaserver_leaves_no_process(world: &World) -> Result<()> {
    let (dev, target) = (&world.dev, world.at("scheduled")?);
    ok(&mut world.backup(&["init", &target]))?;
    let add = ["schedule", "add", "/tree", "--every", "365d", "--backup"];
    dev.ok(add.iter().chain([&&*target]))?;
    dev.ok(["schedule", "run", "/tree"])?;
    let packs = Path::new(&target).join("packs");
    wait_until("a scheduled backup", || Ok(has_files(&packs)))?;
    ensure!(is_made(&target)?, "it was over before: nothing was tested");
    dev.dev(&["kill", "meta-1"])?;
    wait_until("the end of its process", || Ok(!is_made(&target)?))?;
    let backups = || -> Result<usize> {
        let list = json(&mut world.backup(&["list", "--json", &target]))?;
        Ok(list.as_array().context("a list")?.len())
    };
    ensure!(backups()? == 0, "it had ended by itself");
    dev.dev(&["start", "meta-1"])?;
    wait_until("the backup", || Ok(backups()? == 1))?;
    dev.ok(["schedule", "remove", "/tree"]).map(drop)
}

/// A full repository reports the error, and keeps its backups.
fn full(world: &World) -> Result<()> {
    let disk = LoopDisk::new(&world.scratch, "small", 64 << 20)?;
    let target = utf8(&disk.path().join("backups"))?.to_owned();
    ok(&mut world.backup(&["init", &target]))?;
    ok(&mut world.backup(&["create", "/tree/names", &target]))?;
    let said = world.dev.refused(["backup", "create", "/tree", &target])?;
    ensure!(
        said.contains("No space") && said.contains("prune --now"),
        "{said}"
    );
    let list = json(&mut world.backup(&["list", "--json", &target]))?;
    ensure!(list.as_array().is_some_and(|all| all.len() == 1), "{list}");
    ok(&mut world.backup(&["verify", "--deep", &target])).map(drop)
}

/// A repository inside the source directory is refused, also when it is reached through a mount or a link.
#[test]
fn a_mount_of_the_directory_is_no_place_for_its_backups() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 4 << 30)?;
    let world = World {
        dev: Dev::start(&disk.path().join("cluster"), 1)?,
        scratch: scratch.path().to_owned(),
        target: utf8(&scratch.path().join("mount/backups"))?.to_owned(),
        _disk: None,
    };
    world.dev.ok(["mkdir", "-p", "/home/ann/tree", "/tree"])?;
    let command = world.dev.quarry(["mount", "--subdir", "/home/ann"]);
    let mount = Mount::new(command, &scratch.path().join("mount"))?;
    ok(&mut world.backup(&["init", &world.target]))?;
    let link = world.at("link")?;
    std::os::unix::fs::symlink(&world.target, &link)?;
    for (dir, target) in [
        ("/home/ann", &world.target),
        ("/home", &link),
        ("/", &world.target),
        ("/home/ann/backups", &world.target),
    ] {
        let said = world.dev.refused(["backup", "create", dir, target])?;
        ensure!(said.contains(&format!("is inside {dir},")), "{said}");
    }
    for dir in ["/tree", "/home/ann/tree"] {
        ok(&mut world.backup(&["create", dir, &world.target]))?;
    }
    mount.end()
}

/// Each cluster stores the backups of the other, and both use one repository concurrently.
#[test]
fn two_clusters_have_backups_of_each_other() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
    let other = Dev::start(&disk.path().join("other"), 1)?;
    let world = World {
        dev: Dev::start(&disk.path().join("cluster"), 1)?,
        scratch: scratch.path().to_owned(),
        target: "quarry://other/backups".to_owned(),
        _disk: None,
    };
    let config = world.dev.dir().join("xdg/quarry");
    fs::create_dir_all(&config)?;
    fs::copy(other.client_file(), config.join("other.toml"))?;
    make(&scratch.path().join("tree"), 20_261_223, Scale::Small)?;
    let tree = world.at("tree")?;
    world.dev.ok(["put", "-r", "--owners", &tree, "/"])?;

    ok(&mut world.backup(&["init", &world.target]))?;
    let made = world.create()?;
    world.is_restored(made["id"].as_str().context("an id")?, "tree")?;
    // The second cluster restores the backup without a client file of the first.
    let restore = ["restore", "quarry:///backups", "quarry:///tree"];
    ok(&mut other.quarry(["backup"].iter().chain(&restore)))?;
    let back = world.at("back")?;
    other.ok(["get", "-r", "--owners", "/tree", &back])?;
    assert_same(Path::new(&tree), Path::new(&back))?;

    let both = world.at("both")?;
    ok(&mut world.backup(&["init", &both]))?;
    let create = ["backup", "create", "/tree", &both];
    let mut theirs = other.quarry(create).stdout(Stdio::null()).spawn()?;
    let ours = ok(&mut world.dev.quarry(create));
    ensure!(theirs.wait()?.success());
    ours?;
    ok(&mut world.backup(&["verify", "--deep", &both]))?;
    let list = json(&mut world.backup(&["list", "--json", &both]))?;
    let list = list.as_array().context("a list")?;
    ensure!(list.len() == 2, "{list:?}");
    for backup in list {
        let (id, to) = (backup["id"].as_str().context("an id")?, world.at("one")?);
        ok(&mut world.backup(&["restore", &format!("{both}:{id}"), &to]))?;
        assert_same(Path::new(&tree), Path::new(&to))?;
        fs::remove_dir_all(to)?;
    }
    Ok(())
}
