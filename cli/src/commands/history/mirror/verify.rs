//! `quarry mirror verify`: compares both ends of a mirror, and requests a repair.

use crate::context::{Context, connect};
use crate::error::Reported;
use crate::output::format::counted;
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::Result;
use quarry_client::mirror::{self, Finding, Mismatch, Verification};
use quarry_client::{CheckMismatch, ClientFile, FileState, Options};
use quarry_common::byte_path;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::path::PathBuf;

/// Compare a mirror with its source, and have the next round repair it
///
/// Run it at the standby, also while the mirror runs. It compares the names, metadata
/// and hard links in the newest snapshot that both clusters have, and looks for lost
/// data in both. It exits with 0 only if they are equal and readable. A file that the
/// source has lost is never copied.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Verify {
    /// The mirror's directory in this cluster
    dir: OsString,
    /// An admin's client file for the source cluster
    #[arg(long, value_name = "CLIENT_FILE")]
    from: PathBuf,
    /// Also read all data in both clusters, and compare it
    #[arg(long)]
    deep: bool,
}

impl Verify {
    pub async fn run(self, context: &Context) -> Result<()> {
        let dir = RemotePath::parse(&self.dir)?;
        let dir = dir.trimmed();
        let found = context.with_client(async |target| {
            let source = connect(ClientFile::find(Some(&self.from))?, Options::default()).await?;
            let found = mirror::verify(&source, target, dir, self.deep).await;
            let closed = source.close().await;
            Ok(found.and_then(|found| closed.map(|()| found))?)
        });
        let found = Box::pin(found).await?;
        let printed = if context.json {
            context.print_json(&to_json(dir, &found, self.deep))
        } else {
            context.print(&to_text(dir, &found))
        };
        // A closed pipe must not turn a difference into a success.
        if found.findings.is_empty() { printed } else { Err(Reported.into()) }
    }
}

/// The stable name of a difference, and its text.
fn describe(mismatch: Mismatch) -> (&'static str, &'static str) {
    match mismatch {
        Mismatch::Entry(CheckMismatch::Missing(_)) => ("only_source", "only at the source"),
        Mismatch::Entry(CheckMismatch::Extra(_)) => ("only_target", "only at the target"),
        Mismatch::Entry(CheckMismatch::Kind(..)) => ("kind", "kind differs"),
        Mismatch::Entry(CheckMismatch::Size(..)) => ("size", "size differs"),
        Mismatch::Entry(CheckMismatch::Contents) => ("contents", "contents differ"),
        Mismatch::Entry(CheckMismatch::LinkTarget) => ("link_target", "symbolic link differs"),
        Mismatch::Owner => ("owner", "owner or group differs"),
        Mismatch::Mode => ("mode", "mode differs"),
        Mismatch::Time => ("mtime", "modification time differs"),
        Mismatch::Xattrs => ("xattrs", "extended attributes or ACLs differ"),
        Mismatch::HardLinks => ("hard_links", "hard links differ"),
    }
}

fn path(dir: &[u8], finding: &Finding) -> Vec<u8> {
    if finding.path.is_empty() {
        dir.to_vec()
    } else {
        byte_path::join(dir, &finding.path)
    }
}

fn to_json(dir: &[u8], found: &Verification, deep: bool) -> Value {
    let differences = found.findings.iter().map(|finding| {
        let fields = json!({
            "difference": finding.mismatch.map(|mismatch| describe(mismatch).0),
            "source_data": finding.source_data.map(FileState::name),
            "target_data": finding.target_data.map(FileState::name),
            "repairable": finding.is_repairable(),
        });
        json_object(&[("path", &path(dir, finding))], fields)
    });
    let fields = json!({
        "snapshot": escaped(&found.snapshot),
        "deep": deep,
        "equal": found.findings.is_empty(),
        "entries": found.entries,
        "differences": differences.collect::<Vec<_>>(),
    });
    json_object(&[("path", dir)], fields)
}

fn to_text(dir: &[u8], found: &Verification) -> String {
    let mut lines = Vec::new();
    for finding in &found.findings {
        let mut causes = Vec::from_iter(
            finding
                .mismatch
                .map(|mismatch| describe(mismatch).1.to_owned()),
        );
        for (state, end) in [
            (finding.source_data, "source"),
            (finding.target_data, "target"),
        ] {
            causes.extend(state.map(|state| format!("{} at the {end}", state.name())));
        }
        lines.push(format!(
            "{}: {}",
            causes.join(", "),
            escaped(&path(dir, finding))
        ));
    }
    let entries = |count: u64| counted(count, "entry", "entries");
    let count = |is_counted: fn(&Finding) -> bool| {
        found.findings.iter().filter(|one| is_counted(one)).count() as u64
    };
    let snapshot = escaped(&found.snapshot);
    let result = match found.findings.len() {
        0 => "both ends are equal".to_owned(),
        problems => counted(problems as u64, "problem", "problems"),
    };
    lines.push(format!(
        "{snapshot}: compared {}, {result}",
        entries(found.entries)
    ));
    if let repairable @ 1.. = count(Finding::is_repairable) {
        lines.push(format!("the next round repairs {}", entries(repairable)));
    }
    if let only_here @ 1.. = count(|one| one.source_data.is_some() && !one.needs_repair()) {
        lines.push(format!(
            "this cluster has the only readable copy of {}: copy the data back, because a deletion at the source is mirrored too",
            counted(only_here, "file", "files")
        ));
    }
    lines.join("\n") + "\n"
}
