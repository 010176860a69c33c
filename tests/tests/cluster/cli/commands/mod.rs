//! The file commands behave like the Unix commands of the same names.

mod bench;
mod copies;
mod dashboard;
mod find;
mod paths;
mod reading;
mod status;
mod sync;
mod users;

use anyhow::{Context, Result, ensure};
use copies::{a_copy_keeps_all_metadata, links_and_copies};
use paths::{odd_names, slashes};
use quarry_client::{Client, ClientFile, OpenOptions};
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::compare::assert_same;
use quarry_tests::generator::{Scale, make};
use quarry_tests::power::LoopDisk;
use quarry_tests::scenarios;
use status::standing;
use std::ffi::OsStr;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use users::{lost_client_files, partial_permissions};

/// Runs a command with `input` on its standard input.
fn with_input(mut command: Command, input: &[u8]) -> Result<Output> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    let mut stdin = child.stdin.take().context("a pipe was asked for")?;
    stdin.write_all(input)?;
    drop(stdin);
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{command:?}: {}", output.status);
    Ok(output)
}

/// Sends SIGINT, as Ctrl-C does, and returns the exit code.
fn interrupt(child: &mut std::process::Child) -> Result<Option<i32>> {
    let pid = rustix::process::Pid::from_raw(child.id() as i32).context("a process")?;
    let begun = Instant::now();
    rustix::process::kill_process(pid, rustix::process::Signal::INT)?;
    let code = child.wait()?.code();
    let took = begun.elapsed();
    ensure!(took < Duration::from_secs(60), "{code:?} after {took:?}");
    Ok(code)
}

// Where a scenario has several steps, the later ones use the files of the earlier ones.
scenarios! {
    it = Sandbox::start(1);
    mkdir_and_ls_work: directories_and_lists(&it.dev);
    contents_and_attributes_are_changed: contents(&it.dev, it.scratch.path()).and_then(|()| attributes(&it.dev));
    files_are_linked_copied_and_removed: contents(&it.dev, it.scratch.path())
        .and_then(|()| links_and_copies(&it.dev, it.scratch.path()))
        .and_then(|()| removals(&it.dev));
    a_copied_tree_equals_its_source: a_copy_keeps_all_metadata(&it.dev, it.scratch.path());
    trailing_slashes_require_directories: slashes(&it.dev, it.scratch.path());
    trees_are_stored_and_fetched: trees(&it.dev, it.scratch.path());
    users_are_limited_by_permissions: partial_permissions(&it.dev, it.scratch.path());
    lost_client_files_are_replaced: lost_client_files(&it.dev, it.scratch.path());
    unusual_names_are_handled: odd_names(&it.dev);
    status_commands_describe_the_cluster: directories_and_lists(&it.dev)
        .and_then(|()| contents(&it.dev, it.scratch.path()))
        .and_then(|()| standing(&it.dev));
}

fn directories_and_lists(dev: &Dev) -> Result<()> {
    dev.ok(["mkdir", "-p", "/l/a/b"])?;
    dev.ok(["mkdir", "-p", "/l/a/b"])?;
    dev.ok(["mkdir", "-m", "700", "/l/c"])?;
    ensure!(dev.refused(["mkdir", "/l/a"])?.contains("/l/a"));
    ensure!(dev.refused(["mkdir", "/"])?.contains("exists"));
    dev.ok(["mkdir", "-p", "/l/a/./b/../b"])?;
    ensure!(dev.refused(["mkdir", "/l/x/y"])?.contains("/l/x"));
    for (name, len) in [("/l/.hidden", 1), ("/l/large", 3_000), ("/l/small", 20)] {
        with_input(dev.quarry(["put", "-", name]), &vec![b'x'; len])?;
    }
    ensure!(dev.stdout(&["ls", "/l"])? == "a\nc\nlarge\nsmall\n");
    ensure!(dev.stdout(&["ls", "-a", "/l"])?.starts_with(".hidden\n"));
    ensure!(dev.stdout(&["ls", "-r", "/l"])? == "small\nlarge\nc\na\n");
    ensure!(
        dev.stdout(&["ls", "-S", "/l"])?
            .starts_with("large\nsmall\n")
    );
    ensure!(
        dev.stdout(&["ls", "-t", "/l"])?
            .starts_with("small\nlarge\n")
    );
    ensure!(
        dev.stdout(&["ls", "-tr", "/l"])?
            .ends_with("large\nsmall\n")
    );
    ensure!(dev.stdout(&["ls", "-d", "/l"])? == "/l\n");
    let deep = dev.stdout(&["ls", "-R", "/l/a"])?;
    ensure!(deep == "/l/a:\nb\n\n/l/a/b:\n", "{deep:?}");
    // Files come before directories, each sorted. A dangling link counts as a file.
    dev.ok(["ln", "-s", "nowhere", "/l/c/dangling"])?;
    let operands = ["/l/c", "/l/small", "/l/a", "/l/large", "/l/c/dangling"];
    let sorted = |flag: &'static str| -> Result<String> {
        let args: Vec<&str> = ["ls", flag].into_iter().chain(operands).collect();
        dev.stdout(&args)
    };
    let dirs = "\n/l/a:\nb\n\n/l/c:\ndangling\n";
    let back = "\n/l/c:\ndangling\n\n/l/a:\nb\n";
    for (flag, expected) in [
        ("-a", format!("/l/c/dangling\n/l/large\n/l/small\n{dirs}")),
        ("-r", format!("/l/small\n/l/large\n/l/c/dangling\n{back}")),
        ("-S", format!("/l/large\n/l/small\n/l/c/dangling\n{dirs}")),
        ("-t", format!("/l/c/dangling\n/l/small\n/l/large\n{back}")),
        (
            "-d",
            "/l/a\n/l/c\n/l/c/dangling\n/l/large\n/l/small\n".to_owned(),
        ),
    ] {
        ensure!(sorted(flag)? == expected, "{flag}: {}", sorted(flag)?);
    }
    ensure!(dev.stdout(&["ls", "/l/c/dangling"])? == "/l/c/dangling\n");
    let mut some = dev.quarry(["ls", "/l/none", "/l/small"]);
    let output = some.output()?;
    ensure!(output.status.code() == Some(1) && output.stdout == b"/l/small\n");
    dev.ok(["rm", "/l/c/dangling"])?;
    let long = dev.stdout(&["ls", "-l", "/l"])?;
    let line = |name: &str| long.lines().find(|line| line.ends_with(name));
    let large = line(" large").context("a line")?;
    ensure!(
        large.starts_with("-rw-r--r-- 1 root root 3000 "),
        "umask 022 is expected here: {large}"
    );
    ensure!(
        dev.stdout(&["ls", "-n", "/l/large"])?
            .starts_with("-rw-r--r-- 1 0 0 3000 ")
    );
    ensure!(line(" c").context("a line")?.starts_with("drwx------ "));
    ensure!(dev.stdout(&["ls", "-lh", "/l/large"])?.contains(" 2.9K "));
    ensure!(dev.stdout(&["ls", "/l/large"])? == "/l/large\n");
    let listed = dev.parsed(&["ls", "--json", "/l"])?;
    ensure!(listed[2]["path"] == "/l/large" && listed[2]["size"] == 3_000);
    ensure!(listed[0]["kind"] == "directory", "{listed}");
    Ok(())
}

fn contents(dev: &Dev, scratch: &Path) -> Result<()> {
    with_input(dev.quarry(["put", "-", "/file"]), b"one\n")?;
    with_input(dev.quarry(["append", "/file"]), b"two\n")?;
    ensure!(dev.stdout(&["cat", "/file", "/file"])? == "one\ntwo\none\ntwo\n");
    ensure!(dev.stdout(&["get", "/file", "-"])? == "one\ntwo\n");
    dev.ok(["truncate", "-s", "3", "/file"])?;
    ensure!(dev.stdout(&["cat", "/file"])? == "one");
    dev.ok(["truncate", "-s", "5", "/file"])?;
    ensure!(dev.stdout(&["cat", "/file"])? == "one\0\0");
    let stat = dev.parsed(&["stat", "--json", "/file"])?;
    ensure!(stat[0]["size"] == 5 && stat[0]["links"] == 1, "{stat}");
    let refused = dev.refused(["append", "/file", "/"])?;
    ensure!(!refused.contains("standard input"), "{refused}");
    dev.refused(["append", "/never", "/"])?;
    ensure!(dev.refused(["stat", "/never"])?.contains("/never"));
    let mut full = dev.quarry(["cat", "/file"]);
    let output = full.stdout(fs::File::create("/dev/full")?).output()?;
    ensure!(output.status.code() == Some(1), "{output:?}");
    // Only one of the three pieces fits below the maximum file size.
    with_input(dev.quarry(["put", "-", "/long"]), b"")?;
    let len = i64::MAX as u64 - (20 << 20);
    dev.ok(["truncate", "-s", &len.to_string(), "/long"])?;
    let longer = scratch.join("longer");
    fs::write(&longer, vec![b'x'; 40 << 20])?;
    let refused = dev.refused([
        OsStr::new("append"),
        OsStr::new("/long"),
        longer.as_os_str(),
    ])?;
    ensure!(
        refused.contains("stopped after appending 16777216 bytes"),
        "{refused}"
    );
    dev.ok(["rm", "/long"])?;
    an_interrupted_append_reports_its_progress(dev)?;
    let refused = dev.refused(["put", "/", "/tree"])?;
    ensure!(refused.contains("use -r"), "{refused}");
    ensure!(
        dev.refused(["put", "-n", "/etc/passwd", "/file"])?
            .contains("/file")
    );
    let mut put = dev.quarry(["put", "--json", "-n", "-", "/file"]);
    let output = put.stdin(Stdio::null()).output()?;
    let figures: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    ensure!(figures["files"] == 0 && figures["failed"] == 1, "{figures}");
    ensure!(dev.stdout(&["cat", "/file"])? == "one\0\0");
    Ok(())
}

/// A closed pipe is not a failure.
fn head(dev: &Dev, path: &str) -> Result<()> {
    let mut command = dev.quarry(["cat", path, path]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    drop(child.stdout.take());
    let output = child.wait_with_output()?;
    let said = String::from_utf8(output.stderr)?;
    ensure!(output.status.success() && said.is_empty(), "{said}");
    Ok(())
}

/// Each record is an extent of its own.
async fn log(client_file: ClientFile, records: u32) -> Result<()> {
    let client = Client::connect(client_file).await?;
    let options = OpenOptions {
        append: true,
        create: true,
        ..OpenOptions::default()
    };
    let mut file = client.open(b"/log", options).await?;
    for number in 0..records {
        file.append(format!("{number:09}\n").into()).await?;
    }
    file.close().await?;
    Ok(client.close().await?)
}

fn an_interrupted_append_reports_its_progress(dev: &Dev) -> Result<()> {
    with_input(dev.quarry(["put", "-", "/pieces"]), b"")?;
    let mut append = dev.quarry(["append", "/pieces"]);
    let append = append.stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut append = append.spawn()?;
    let mut input = append.stdin.take().context("a pipe was asked for")?;
    input.write_all(&vec![b'x'; 16 << 20])?;
    let until = Instant::now() + Duration::from_secs(60);
    while dev.parsed(&["stat", "--json", "/pieces"])?[0]["size"] != 16 << 20 {
        ensure!(Instant::now() < until, "a whole piece is not appended");
    }
    // The append commits before the command receives the reply.
    std::thread::sleep(Duration::from_secs(2));
    let code = interrupt(&mut append)?;
    drop(input);
    let told = std::io::read_to_string(append.stderr.context("a pipe was asked for")?)?;
    let what = "stopped after appending 16777216 bytes, which remain in the file: interrupted";
    ensure!(code == Some(130) && told.contains(what), "{code:?}: {told}");
    dev.ok(["rm", "/pieces"])?;
    Ok(())
}

fn trees(dev: &Dev, scratch: &Path) -> Result<()> {
    let (from, to) = (scratch.join("from"), scratch.join("to"));
    fs::create_dir_all(from.join("contents"))?;
    fs::create_dir(&to)?;
    for name in ["one", "two", "three"] {
        fs::write(from.join("contents").join(name), name)?;
    }
    fs::set_permissions(&from, fs::Permissions::from_mode(0o700))?;
    let inside = from.join(".");
    let (inside, to_text) = (
        inside.to_str().context("utf-8")?,
        to.to_str().context("utf-8")?,
    );
    let before = dev.parsed(&["stat", "--json", "/"])?;
    dev.ok(["put", "-r", inside, "/"])?;
    ensure!(dev.stdout(&["cat", "/contents/two"])? == "two");
    let after = dev.parsed(&["stat", "--json", "/"])?;
    ensure!(
        before[0]["mode"] == after[0]["mode"],
        "the root was closed: {after}"
    );
    // Each failure has its line, and only copied files are counted.
    fs::create_dir_all(to.join("contents"))?;
    symlink("elsewhere", to.join("contents/two"))?;
    let output = dev
        .quarry(["get", "-r", "--json", "/contents", to_text])
        .output()?;
    ensure!(output.status.code() == Some(1), "{output:?}");
    let figures: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    ensure!(figures["files"] == 2 && figures["failed"] == 1, "{figures}");
    let told = String::from_utf8(output.stderr)?;
    ensure!(
        told.contains("two: is a symbolic link") && told.lines().count() == 1,
        "{told}"
    );
    // A single file follows a symbolic link at its destination.
    let two = to.join("contents/two");
    dev.ok(["get", "/contents/two", two.to_str().context("utf-8")?])?;
    ensure!(two.is_symlink() && fs::read_to_string(to.join("contents/elsewhere"))? == "two");
    dev.ok(["rm", "-r", "/contents"])?;
    Ok(())
}

fn attributes(dev: &Dev) -> Result<()> {
    let mode =
        |dev: &Dev| Ok::<_, anyhow::Error>(dev.parsed(&["stat", "--json", "/file"])?[0].clone());
    dev.ok(["chmod", "600", "/file"])?;
    dev.ok(["chmod", "u+x,g+r", "/file"])?;
    ensure!(mode(dev)?["mode"] == "0740");
    dev.ok(["mkdir", "/group"])?;
    for (change, expected) in [("g+s", "2755"), ("750", "2750"), ("00750", "0750")] {
        dev.ok(["chmod", change, "/group"])?;
        let group = dev.parsed(&["stat", "--json", "/group"])?;
        ensure!(group[0]["mode"] == expected, "{change}: {group}");
    }
    dev.ok(["chown", "1000:100", "/file"])?;
    ensure!(mode(dev)?["uid"] == 1000 && mode(dev)?["gid"] == 100);
    dev.ok(["xattr", "set", "/file", "user.colour", "blue"])?;
    ensure!(dev.stdout(&["xattr", "get", "/file", "user.colour"])? == "blue");
    ensure!(dev.stdout(&["xattr", "list", "/file"])? == "user.colour\n");
    dev.refused(["xattr", "set", "--create", "/file", "user.colour", "red"])?;
    dev.ok(["xattr", "remove", "/file", "user.colour"])?;
    let refused = dev.refused(["xattr", "get", "/file", "user.colour"])?;
    ensure!(
        refused.contains("/file") && refused.contains("user.colour"),
        "{refused}"
    );
    Ok(())
}

fn removals(dev: &Dev) -> Result<()> {
    ensure!(dev.refused(["rm", "/none"])?.contains("/none"));
    dev.ok(["rm", "-f", "/none"])?;
    ensure!(dev.refused(["rm", "/c"])?.contains("use -r"));
    ensure!(dev.refused(["rmdir", "/c"])?.contains("not empty"));
    ensure!(dev.refused(["rm", "-rf", "/"])?.contains("refusing"));
    dev.ok(["rm", "-rf", "/c", "/none"])?;
    dev.ok(["mkdir", "/empty"])?;
    dev.ok(["rmdir", "/empty"])?;
    ensure!(!dev.stdout(&["ls", "/"])?.contains("empty"));
    Ok(())
}

#[test]
fn progress_is_shown_and_an_interrupt_leaves_no_partial_file() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
    let dev = Dev::start(&disk.path().join("cluster"), 1)?;
    let local = disk.path().join("local");
    let file = fs::File::create(&local)?;
    let mut random = vec![0; 8 << 20];
    rand::RngExt::fill(&mut rand::rng(), random.as_mut_slice());
    (0..32).try_for_each(|_| (&file).write_all(&random))?;
    let local = local.to_str().context("utf-8")?;

    let quiet = dev.ok(["put", local, "/piped"])?;
    ensure!(
        quiet.stdout.is_empty() && quiet.stderr.is_empty(),
        "{quiet:?}"
    );
    let quarry = quarry_tests::run::quarry();
    let line = format!("'{}' put '{local}' /shown", quarry.display());
    let mut terminal = Command::new("script");
    terminal
        .args(["-qec", &line, "/dev/null"])
        .env("QUARRY_CLUSTER", dev.client_file())
        .env("TERM", "xterm")
        .stdin(Stdio::null());
    let shown = quarry_tests::run::ok(&mut terminal)?;
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    for part in [
        "put [",
        "256.00 MiB",
        "0/1 files",
        "/s",
        "left",
        "stored 1 file, 256M",
    ] {
        ensure!(shown.contains(part), "'{part}' is missing: {shown:?}");
    }

    // Standard input never ends, so the upload is certain to be in progress.
    let mut put = dev.quarry(["put", "-", "/half"]);
    let mut put = put.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut input = put.stdin.take().context("a pipe was asked for")?;
    (0..12).try_for_each(|_| input.write_all(&random))?;
    let code = interrupt(&mut put)?;
    ensure!(code == Some(130), "{code:?}");
    drop(input);
    let mut told = String::new();
    let mut errors = put.stderr.take().context("a pipe was asked for")?;
    errors.read_to_string(&mut told)?;
    ensure!(
        told.contains("stored 0 files, ") && told.contains("; no partial files are visible"),
        "{told}"
    );
    ensure!(dev.stdout(&["ls", "/"])? == "home\npiped\nshown\n");

    let back = scratch.path().join("back");
    fs::create_dir(&back)?;
    let mut get = dev.quarry([
        OsStr::new("get"),
        OsStr::new("/piped"),
        OsStr::new("/shown"),
        back.as_os_str(),
    ]);
    let mut get = get.stderr(Stdio::null()).spawn()?;
    let begun = Instant::now();
    while fs::read_dir(&back)?.next().is_none() && get.try_wait()?.is_none() {
        ensure!(begun.elapsed() < Duration::from_secs(30), "nothing arrives");
    }
    let code = interrupt(&mut get)?;
    for entry in fs::read_dir(&back)? {
        let entry = entry?;
        // The download may have finished. A file with its final name must be complete.
        let whole = entry.metadata()?.size() == 32 * (8 << 20);
        let is_part = entry.file_name().to_string_lossy().starts_with(".quarry-");
        ensure!(whole || is_part, "{:?} is left, {code:?}", entry.path());
    }
    Ok(())
}

#[test]
fn an_unreachable_cluster_is_reported_and_ctrl_c_ends_the_wait() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 4 << 30)?;
    let mut dev = Dev::start(&disk.path().join("cluster"), 1)?;
    let address = ClientFile::load(&dev.client_file())?.metaservers[0]
        .address
        .clone();
    dev.kill()?;

    let mut waiting = dev
        .quarry(["ls", "/"])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    std::thread::sleep(Duration::from_secs(1));
    ensure!(waiting.try_wait()?.is_none(), "it gave up at once");
    let code = interrupt(&mut waiting)?;
    let mut told = String::new();
    let mut errors = waiting.stderr.take().context("a pipe was asked for")?;
    errors.read_to_string(&mut told)?;
    ensure!(told.ends_with("quarry: ls: interrupted\n"), "{told}");
    ensure!(code == Some(130), "{code:?}");

    let begun = Instant::now();
    let refused = dev.refused(["ls", "/"])?;
    let took = begun.elapsed();
    for part in [
        "waiting for a metaserver to respond",
        &address,
        "nothing is listening at this address",
        "quarry dev --detach",
    ] {
        ensure!(refused.contains(part), "'{part}' is missing: {refused}");
    }
    let bounds = Duration::from_secs(10)..Duration::from_secs(30);
    ensure!(bounds.contains(&took), "{took:?}: {refused}");

    // A waiting command continues when the cluster returns.
    let mut waiting = dev
        .quarry(["ls", "/"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    dev.start_again()?;
    ensure!(waiting.wait()?.success());
    Ok(())
}
