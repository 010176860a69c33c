//! Fragments are damaged and disks are lost. Files stay readable, and scrub, fsck and backfill restore the fragments.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Sandbox;
use quarry_tests::erasure::{self, CONVERTIBLE_LEN};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;

/// Every way to lose m fragments of 2+2.
const PAIRS: [[usize; 2]; 6] = [[0, 1], [0, 2], [0, 3], [1, 2], [1, 3], [2, 3]];

/// Runs `quarry fsck`, and returns its report and one line for each affected file.
fn fsck(mut quarry: Command) -> Result<(Value, BTreeSet<String>)> {
    let output = quarry.args(["--no-counts", "--json"]).output()?;
    let report = serde_json::from_slice::<Value>(&output.stdout);
    let report = report.with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
    let files = report["files"].as_array().into_iter().flatten();
    let lines = files.map(|file| format!("{} {}", file["state"], file["path"]).replace('"', ""));
    let lines = lines.collect();
    Ok((report, lines))
}

#[test]
fn any_m_lost_fragments_are_read_around_and_rebuilt_and_one_more_names_the_file() -> Result<()> {
    let sandbox = Sandbox::start(4)?;
    let dev = &sandbox.dev;
    // Each file is named after the fragments that it loses.
    let mut names = PAIRS.map(|[a, b]| format!("{a}{b}")).to_vec();
    names.push("013".to_owned());
    let contents = (0..7).map(|seed| erasure::content(seed, CONVERTIBLE_LEN));
    let contents: Vec<Vec<u8>> = contents.collect();
    let files = names.iter().map(String::as_str);
    let files: Vec<(&str, &[u8])> = files.zip(contents.iter().map(Vec::as_slice)).collect();
    erasure::convert_files(dev, "2+2", &files)?;
    let fragments = |name: &str| {
        let chunk = erasure::coded(dev, &format!("/cold/{name}"))?.pop();
        let found = erasure::fragment_files(dev.dir(), &chunk.context("no coded chunk")?)?;
        ensure!(found.len() == 4, "{name}: {found:?}");
        Ok(found)
    };

    // No healthy read touches a parity fragment, so only a scrub finds this.
    let parity = &fragments("01")?[3].1;
    let file = fs::File::options().write(true).open(parity)?;
    file.write_all_at(b"damaged", 1 << 20)?;
    let (report, _) = fsck(dev.quarry(["fsck", "--deep", "/cold/01"]))?;
    let problem = &report["problems"][0];
    ensure!(
        problem["kind"] == "corrupt" && problem["fragment"] == 3,
        "{report}"
    );
    dev.ok(["scrub", "start", "--wait"])?;
    dev.ok(["fsck", "--deep", "/cold/01"])?;

    for name in &names {
        for (index, path) in fragments(name)? {
            if name.contains(&index.to_string()) {
                fs::remove_file(path)?;
            }
        }
    }
    let (report, affected) = fsck(dev.quarry(["fsck"]))?;
    let lost = BTreeSet::from(["lost /cold/013".to_owned()]);
    let degraded = names[..6]
        .iter()
        .map(|name| format!("degraded /cold/{name}"));
    assert_eq!(
        affected,
        degraded.chain(lost.clone()).collect::<BTreeSet<_>>()
    );
    assert_eq!(report["found"], 15, "{report}");

    for (name, bytes) in &files[..6] {
        let read = dev.ok(["cat", &format!("/cold/{name}")])?.stdout;
        ensure!(read == *bytes, "{name} has wrong bytes");
    }
    let read = dev.quarry(["cat", "/cold/013"]).output()?;
    let said = String::from_utf8_lossy(&read.stderr);
    ensure!(
        !read.status.success() && said.contains("/cold/013"),
        "{said}"
    );
    ensure!(
        contents[6].starts_with(&read.stdout),
        "wrong bytes were returned"
    );

    fsck(dev.quarry(["fsck", "--repair"]))?;
    let (report, affected) = fsck(dev.quarry(["fsck", "--deep"]))?;
    assert_eq!(affected, lost, "{report}");
    assert_eq!(report["found"], 3, "{report}");
    sandbox.end()
}

mod long {
    use super::*;
    use quarry_tests::processes::Processes;

    const FILE: &str = "/cold/a";

    /// Kills the members at each set of positions in turn, then one more than m, and finally loses m disks for good.
    /// There is no spare host, so every fragment stays at its position.
    fn lose_disks<const M: usize>(k: usize, sets: &[[usize; M]]) -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let addresses = Processes::free_addresses(1 + k + M)?;
        let mut cluster = Processes::init(&scratch.path().join("cluster"), &addresses, None)?;
        cluster.set("QUARRY_FLAP_WAIT_SECONDS", "1");
        cluster.start_all((k + M) as u32)?;
        let bytes = erasure::content(1, 3 * CONVERTIBLE_LEN);
        erasure::convert_files(&cluster, &format!("{k}+{M}"), &[("a", &bytes)])?;
        let chunk = erasure::coded(&cluster, FILE)?.pop();
        let members = chunk.context("no coded chunk")?.members;
        let servers = members.iter().map(|(_, id)| format!("dataserver-{id}"));
        let servers: Vec<String> = servers.collect();
        let check = |cluster: &Processes<'_>, lost: &[String]| {
            let read = cluster.ok(["cat", FILE])?.stdout;
            ensure!(read == bytes, "wrong bytes without {lost:?}");
            Ok(())
        };
        for set in sets {
            let lost = set.map(|position| servers[position].clone());
            cluster.kill_all(&lost)?;
            check(&cluster, &lost)?;
            cluster.start_several(&lost)?;
        }

        cluster.kill_all(&servers[..=M])?;
        let (report, affected) = fsck(cluster.quarry(["fsck", FILE]))?;
        ensure!(affected.contains("unavailable /cold/a"), "{report}");
        cluster.start(&servers[M])?;
        for server in &servers[..M] {
            let disk = cluster.folder(server).join("disk-1");
            fs::remove_dir_all(&disk)?;
            fs::create_dir(&disk)?;
            cluster.start_with(
                server,
                &["--replace-disk", disk.to_str().context("not UTF-8")?],
            )?;
        }
        let disks = String::from_utf8(cluster.ok(["disk", "list"])?.stdout)?;
        ensure!(disks.matches(" replaced ").count() == M, "{disks}");
        erasure::poll_until("the fragments are rebuilt", || {
            let (report, _) = fsck(cluster.quarry(["fsck", "--deep", FILE]))?;
            Ok(report["clean"] == true)
        })?;
        // Now the rebuilt fragments are needed.
        cluster.kill_all(&servers[k..])?;
        check(&cluster, &servers[k..])
    }

    #[test]
    fn any_two_disks_of_2_plus_2_can_be_lost() -> Result<()> {
        lose_disks(2, &PAIRS)
    }

    #[test]
    fn three_disks_of_6_plus_3_can_be_lost() -> Result<()> {
        lose_disks(6, &[[0, 1, 2], [3, 5, 7], [4, 6, 8], [6, 7, 8]])
    }
}
