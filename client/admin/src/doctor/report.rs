//! Findings, and their text and JSON forms.

#![allow(
    missing_docs,
    reason = "variants and fields are named as in the output"
)]

use crate::health::Severity;
use crate::text::format::counted;
use serde_json::{Value, json};

/// The subject of findings about the machine that runs the command.
pub const THIS_MACHINE: &str = "this machine";

/// The subjects that one line of text names. `--json` has all of them.
const SUBJECTS_MAX: usize = 5;

/// A topic of findings, in the order of the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    Cluster,
    Udp,
    Tcp,
    PathMtu,
    SocketBuffers,
    FileLimits,
    Clocks,
    Versions,
    Certificates,
    Checkpoints,
    Backups,
    Buckets,
    Encryption,
    HardLinks,
}

impl Check {
    /// The name in the output. These values are a stable interface.
    fn name(self) -> &'static str {
        match self {
            Check::Cluster => "cluster",
            Check::Udp => "udp",
            Check::Tcp => "tcp",
            Check::PathMtu => "path-mtu",
            Check::SocketBuffers => "socket-buffers",
            Check::FileLimits => "file-limits",
            Check::Clocks => "clocks",
            Check::Versions => "versions",
            Check::Certificates => "certificates",
            Check::Checkpoints => "checkpoints",
            Check::Backups => "backups",
            Check::Buckets => "buckets",
            Check::Encryption => "encryption",
            Check::HardLinks => "hard-links",
        }
    }
}

/// The result of a check, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    Ok,
    /// The check could not be made.
    Skipped,
    /// The cluster works, but more slowly or less safely than it should.
    Warning,
    /// Something fails now.
    Problem,
}

impl Status {
    /// The name in the output. These values are a stable interface.
    fn name(self) -> &'static str {
        match self {
            Status::Ok => "ok",
            Status::Skipped => "skipped",
            Status::Warning => "warning",
            Status::Problem => "problem",
        }
    }
}

/// One result. It has a remedy unless its status is [`Status::Ok`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub check: Check,
    pub status: Status,
    /// The machine, server, file or repository concerned.
    pub subject: Option<String>,
    pub message: String,
    pub remedy: Option<String>,
    /// Set on the finding that states the verdict of the health model.
    pub severity: Option<Severity>,
}

impl Finding {
    fn new(check: Check, status: Status, message: String, remedy: Option<String>) -> Finding {
        Finding {
            check,
            status,
            subject: None,
            message,
            remedy,
            severity: None,
        }
    }

    /// A check that passed.
    pub fn ok(check: Check, message: impl Into<String>) -> Finding {
        Finding::new(check, Status::Ok, message.into(), None)
    }

    /// A check that could not be made.
    pub fn skipped(check: Check, message: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding::new(check, Status::Skipped, message.into(), Some(remedy.into()))
    }

    /// A check that needs an answer from a server, and got none.
    pub fn unanswered(check: Check) -> Finding {
        let remedy = "fix the problems under 'udp' first";
        Finding::skipped(check, "no server could be asked", remedy)
    }

    /// A finding with [`Status::Warning`].
    pub fn warning(check: Check, message: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding::new(check, Status::Warning, message.into(), Some(remedy.into()))
    }

    /// A finding with [`Status::Problem`].
    pub fn problem(check: Check, message: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding::new(check, Status::Problem, message.into(), Some(remedy.into()))
    }

    /// Sets the subject.
    pub fn about(self, subject: impl ToString) -> Finding {
        let subject = Some(subject.to_string());
        Finding { subject, ..self }
    }

    /// Everything but the subject. Findings that agree in this share a line of text.
    fn key(&self) -> (Check, Status, &str, Option<&str>) {
        let remedy = self.remedy.as_deref();
        (self.check, self.status, &self.message, remedy)
    }
}

/// Returns `findings`, or if there are none, one that says that the check passed.
pub fn or_ok(findings: Vec<Finding>, check: Check, message: String) -> Vec<Finding> {
    if findings.is_empty() { vec![Finding::ok(check, message)] } else { findings }
}

/// All findings, ordered by check.
pub struct Report(Vec<Finding>);

impl Report {
    /// Orders the findings. Those of one check keep their order.
    pub fn new(mut findings: Vec<Finding>) -> Report {
        findings.sort_by_key(|finding| finding.check);
        Report(findings)
    }

    fn count(&self, status: Status) -> u64 {
        self.0.iter().filter(|one| one.status == status).count() as u64
    }

    /// Whether the command should fail.
    pub fn has_problems(&self) -> bool {
        self.count(Status::Problem) > 0
    }

    /// Renders one line for each distinct finding, its remedy below it, and the totals.
    pub fn text(&self) -> String {
        let mut groups: Vec<(&Finding, Vec<&str>)> = Vec::new();
        for finding in &self.0 {
            let subject = finding.subject.as_deref();
            match groups
                .iter_mut()
                .find(|group| group.0.key() == finding.key())
            {
                Some((_, subjects)) => subjects.extend(subject),
                None => groups.push((finding, Vec::from_iter(subject))),
            }
        }
        let mut text = String::new();
        for (finding, subjects) in groups {
            let (status, check) = (finding.status.name(), finding.check.name());
            let message = printable(&format!("{}{}", prefix(&subjects), finding.message));
            text += &format!("{status:<9}{check:<16}{message}\n");
            if let Some(remedy) = &finding.remedy {
                text += &format!("{:25}remedy: {}\n", "", printable(remedy));
            }
        }
        text += &format!(
            "\n{}, {}",
            counted(self.count(Status::Problem), "problem", "problems"),
            counted(self.count(Status::Warning), "warning", "warnings"),
        );
        match self.count(Status::Skipped) {
            0 => text + "\n",
            skipped => text + &format!(", {skipped} skipped\n"),
        }
    }

    /// Renders every finding and the totals.
    pub fn json(&self) -> Value {
        let one = |finding: &Finding| {
            json!({
                "check": finding.check.name(),
                "status": finding.status.name(),
                "subject": finding.subject,
                "message": finding.message,
                "remedy": finding.remedy,
            })
        };
        json!({
            "cluster_severity": self.0.iter().find_map(|finding| finding.severity),
            "problems": self.count(Status::Problem),
            "warnings": self.count(Status::Warning),
            "skipped": self.count(Status::Skipped),
            "findings": self.0.iter().map(one).collect::<Value>(),
        })
    }
}

/// The start of a line about these subjects.
fn prefix(subjects: &[&str]) -> String {
    match subjects.len() {
        0 => String::new(),
        1..=SUBJECTS_MAX => format!("{}: ", subjects.join(", ")),
        all => {
            let named = subjects[..SUBJECTS_MAX].join(", ");
            format!("{named} and {} more: ", all - SUBJECTS_MAX)
        }
    }
}

/// Escapes control characters, because addresses, targets and errors come from other machines.
fn printable(text: &str) -> String {
    let shown = |letter: char| {
        if letter.is_control() {
            letter.escape_default().to_string()
        } else {
            letter.to_string()
        }
    };
    text.chars().map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_findings_share_a_line_of_text_but_not_a_json_entry() {
        let small = |id| Finding::warning(Check::SocketBuffers, "small", "raise").about(id);
        let mut findings: Vec<Finding> = (1..=7).map(small).collect();
        findings.push(Finding::ok(Check::Udp, "fine\x1b[2J"));
        let report = Report::new(findings);
        let expected = [
            "ok       udp             fine\\u{1b}[2J",
            "warning  socket-buffers  1, 2, 3, 4, 5 and 2 more: small",
            "                         remedy: raise",
            "",
            "0 problems, 7 warnings",
        ];
        assert_eq!(report.text().lines().collect::<Vec<_>>(), expected);
        assert_eq!(report.json()["findings"][7]["subject"], "7");
        assert!(!report.has_problems());
    }
}
