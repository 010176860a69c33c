//! Finds the parts of the data path that fail although their servers send heartbeats. There is no IO here.
//!
//! The [`Schedule`] runs single probes, by turns and when clients report trouble. A doubtful result leads to a
//! probe round, in which a few dataservers probe their disks and each other at the same time. [`ProbeRound::diagnose`]
//! compares those results, and [`Findings`] confirms a diagnosis that repeats. `docs/internals/data/probes.md` has more.

mod diagnosis;
mod failure_reports;
mod findings;
mod schedule;
#[cfg(test)]
mod tests;

pub(crate) use diagnosis::{ProbeRound, Symptom, symptom_of_link, symptom_of_server};
pub(crate) use failure_reports::{FailureReport, FailureReports};
pub(crate) use findings::Findings;
pub(crate) use schedule::{Job, Schedule};
