//! The text output of `quarry fsck`: one line per problem and per affected file, and a summary with remedies.

use crate::context::Context;
use crate::output::format::{counted, grouped, human};
use quarry_client::{
    AffectedFile, BadReplica, CountProblem, FileState, FsckEvent, FsckOptions, FsckReport,
};
use quarry_common::ids::InodeId;
use quarry_common::map::ClusterMap;
use quarry_common::wire::meta::fsck::{Count, Kept, Subject};

/// The line for a problem or a file.
pub fn line(context: &Context, map: &ClusterMap, event: FsckEvent<'_>) -> Vec<u8> {
    match event {
        FsckEvent::Replica(problem) => replica(map, problem).into_bytes(),
        FsckEvent::Count(problem) => count(context, problem),
        FsckEvent::File(found) => file(context, found),
        _ => Vec::new(),
    }
}

fn replica(map: &ClusterMap, replica: &BadReplica) -> String {
    let place = match replica.disk {
        Some(id) => match map.disk(id) {
            Ok((disk, server)) => format!("on disk {id} ({}:{})", server.host, disk.path),
            Err(_) => format!("on disk {id}"),
        },
        None => "(its placement group has too few disks)".to_owned(),
    };
    let len = replica.found_len.map_or(String::new(), |found| {
        let found = grouped(found.into());
        let len = grouped(replica.len.into());
        format!(", {found} of {len} bytes")
    });
    let outcome = match (replica.repaired, &replica.repair_error) {
        (true, _) => ": repaired".to_owned(),
        (false, Some(error)) => format!(": not repaired: {error}"),
        (false, None) => String::new(),
    };
    let kind = replica.kind.name();
    let chunk = replica.chunk;
    let what = match replica.fragment {
        Some(index) => format!("fragment {index}"),
        None => "replica".to_owned(),
    };
    format!("{kind} {what}: chunk {chunk} {place}{len}{outcome}\n")
}

fn name(context: &Context, inode: InodeId, path: &[u8]) -> Vec<u8> {
    if path.is_empty() {
        format!("inode {inode}").into_bytes()
    } else {
        context.name(path).into_owned()
    }
}

fn count(context: &Context, problem: &CountProblem) -> Vec<u8> {
    let wrong = &problem.wrong;
    let subject = match wrong.subject {
        Subject::Cluster => b"the cluster".to_vec(),
        Subject::Inode(inode) => name(context, inode, &wrong.path),
        Subject::Chunk(_, chunk) => format!("chunk {chunk}").into_bytes(),
    };
    let outcome = match (problem.repaired, wrong.repairable) {
        (true, _) => ": repaired",
        (false, true) => "",
        (false, false) if matches!(wrong.count, Count::RemoteEntries | Count::Shadows) => {
            ": two shards disagree, which restoring a new checkpoint repairs"
        }
        (false, false) => ": not safe to correct, because a record may be lost",
    };
    let values = format!(
        ": {} recorded as {}, counted as {}{outcome}\n",
        wrong.count.name().replace('_', " "),
        wrong.recorded,
        wrong.counted
    );
    [&b"wrong count: "[..], &subject, values.as_bytes()].concat()
}

fn file(context: &Context, found: &AffectedFile) -> Vec<u8> {
    let kept = match found.file.kept {
        Kept::Live | Kept::Snapshot => "",
        Kept::Removed => "removed file, ",
        Kept::Unnamed => "no name, ",
    };
    let head = format!("{} file: ", found.state.name());
    let name = name(context, found.file.inode, &found.file.path);
    let cause = found.cause.name().replace('_', " ");
    let tail = format!(" ({kept}chunk {}: {cause})\n", found.file.chunk.1);
    [head.as_bytes(), &name, tail.as_bytes()].concat()
}

/// The lines that end the output.
pub fn summary(options: &FsckOptions, report: &FsckReport) -> String {
    let mut lines = Vec::new();
    for (disk, unchecked) in &report.unchecked {
        let chunks = counted(unchecked.replicas, "chunk", "chunks");
        lines.push(format!(
            "disk {disk} could not be asked about {chunks}: {}",
            unchecked.error
        ));
    }
    lines.push(format!(
        "checked {}{}{} ({}): {}",
        if options.skip_counts { "" } else { "the counts and " },
        if options.deep { "every byte of " } else { "" },
        counted(report.chunks, "chunk", "chunks"),
        human(report.bytes),
        result(report)
    ));
    lines.extend(advice(options, report));
    lines.join("\n") + "\n"
}

fn result(report: &FsckReport) -> String {
    let mut parts = Vec::new();
    if report.problems > 0 {
        parts.push(counted(report.problems, "problem", "problems"));
    }
    if report.repaired > 0 {
        parts.push(format!("{} repaired", grouped(report.repaired)));
    }
    for (state, count) in report.files.iter().rev() {
        if *state != FileState::Repaired {
            let files = counted(*count, "file", "files");
            parts.push(format!("{files} {}", state.name()));
        }
    }
    if !report.unchecked.is_empty() {
        let disks = counted(report.unchecked.len() as u64, "disk", "disks");
        parts.push(format!("{disks} not checked"));
    }
    let verdict = if report.is_clean() { "clean" } else { "not clean" };
    if parts.is_empty() {
        verdict.to_owned()
    } else {
        format!("{verdict} ({})", parts.join(", "))
    }
}

fn advice(options: &FsckOptions, report: &FsckReport) -> Vec<String> {
    let mut advice = Vec::new();
    if report.files.contains_key(&FileState::Lost) {
        let remedy = if options.repair {
            "bring back a disk that had it, or restore them from a backup"
        } else {
            "--repair rebuilds it if its replicas or fragments are damaged in different places"
        };
        advice.push(format!(
            "lost files have data without an intact replica or enough intact fragments: {remedy}"
        ));
    }
    if !report.unchecked.is_empty() {
        advice.push(
            "'quarry status' shows the state of the disks; check again when they are back or rebuilt"
                .to_owned(),
        );
    }
    if report.unsettled_chunks > 0 {
        let chunks = counted(report.unsettled_chunks, "chunk", "chunks");
        advice.push(format!(
            "{chunks} kept moving between disks and could not be checked: check again"
        ));
    }
    advice.extend(report.count_repair_error.as_ref().map(ToString::to_string));
    if report.more_wrong_counts {
        advice.push("more counts are wrong than one run lists: repair, and check again".to_owned());
    }
    if report.problems > 0 && !options.repair {
        advice.push("nothing was repaired: add --repair to fix what can be fixed".to_owned());
    }
    advice
}
