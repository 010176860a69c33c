//! An admin creates an erasure pool, inspects it with the usual commands, and takes a disk out of it.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::erasure::{self, Admin, CONVERTIBLE_LEN, Coded};
use serde_json::Value;

const FILE: &str = "/cold/a";

fn number(value: &Value) -> Result<u64> {
    value
        .as_u64()
        .with_context(|| format!("{value} is no number"))
}

/// Checks that each member has the fragment of its position, and returns the chunk.
fn check_fragments(dev: &Dev) -> Result<Coded> {
    let located = dev.quarry_json(&["locate", FILE])?;
    let extent = &located["extents"][0];
    assert_eq!(extent["erasure"], "2+2", "{located}");
    let disks = extent["replicas"].as_array().context("a list of disks")?;
    assert_eq!(disks.len(), 4, "{located}");
    for (index, disk) in disks.iter().enumerate() {
        assert_eq!(disk["fragment"], index, "{located}");
        assert_eq!(disk["sealed"], true, "{located}");
        let hosts = disks.iter().filter(|other| other["host"] == disk["host"]);
        assert_eq!(hosts.count(), 1, "{located}");
    }
    erasure::coded(dev, FILE)?.pop().context("a coded chunk")
}

fn check_space(dev: &Dev) -> Result<()> {
    let len = CONVERTIBLE_LEN as u64;
    let usage = &dev.quarry_json(&["du", "--stored", "/cold"])?[0];
    assert_eq!(usage["erasure_coded_bytes"], len, "{usage}");
    assert_eq!(usage["replicated_bytes"], 0, "{usage}");
    let stored = number(&usage["stored_bytes"])?;
    assert!((2 * len..2 * len + len / 10).contains(&stored), "{usage}");

    let replicated = number(&dev.quarry_json(&["df"])?["total"])?;
    let coded = number(&dev.quarry_json(&["df", "--pool", "cold"])?["total"])?;
    assert!(
        (2 * coded).abs_diff(3 * replicated) < 100,
        "{coded}, {replicated}"
    );

    let status = dev.quarry_json(&["status"])?;
    assert_eq!(status["pools"][1]["erasure"], "2+2", "{status}");
    assert_eq!(status["erasure"]["converted_bytes"], len, "{status}");
    assert_eq!(status["erasure"]["fragment_bytes"], stored, "{status}");
    Ok(())
}

fn check_what_if(dev: &Dev, chunk: &Coded) -> Result<()> {
    for (lost, state) in [(2, "degraded"), (3, "unavailable")] {
        let disks = chunk.members[..lost]
            .iter()
            .map(|(disk, _)| disk.to_string());
        let disks = disks.collect::<Vec<_>>().join(",");
        let impact = dev.quarry_json(&["what-if", "--disk", &disks])?;
        assert_eq!(impact["files"][0]["path"], FILE, "{impact}");
        assert_eq!(impact["files"][0]["state"], state, "{impact}");
        assert_eq!(impact["writable"], true, "{impact}");
        assert_eq!(impact["rebuild"]["fits"], false, "{impact}");
    }
    Ok(())
}

#[test]
fn an_erasure_pool_is_created_inspected_split_and_drained() -> Result<()> {
    let sandbox = Sandbox::start(5)?;
    let dev = &sandbox.dev;
    let said = dev.refused(["pool", "create", "cold", "--erasure", "6+3"])?;
    ensure!(said.contains("needs 9 hosts"), "{said}");

    let bytes = erasure::content(1, CONVERTIBLE_LEN);
    erasure::convert_files(dev, "2+2", &[("a", &bytes)])?;
    let said = dev.refused(["pool", "create", "other", "--erasure", "2+2"])?;
    ensure!(said.contains("pool 'cold'"), "{said}");
    let listed = dev.stdout(&["pool", "list"])?;
    ensure!(listed.contains("erasure 2+2"), "{listed}");
    let located = dev.stdout(&["locate", FILE])?;
    ensure!(located.contains("fragment 3 of 2+2 (parity)"), "{located}");
    let chunk = check_fragments(dev)?;
    check_space(dev)?;
    check_what_if(dev, &chunk)?;

    dev.ok(["pg", "split", "--pool", "cold"])?;
    let (leaving, _) = chunk.members[1];
    dev.ok(["disk", "drain", &leaving.to_string()])?;
    let said = dev.refused(["disk", "drain", &chunk.members[0].0.to_string()])?;
    ensure!(said.contains("the 4 fragments of pool 'cold'"), "{said}");
    erasure::wait_clean(dev)?;
    let moved = check_fragments(dev)?;
    assert!(moved.members.iter().all(|(disk, _)| *disk != leaving));
    ensure!(
        dev.ok(["cat", FILE])?.stdout == bytes,
        "the file has changed"
    );
    sandbox.end()
}
