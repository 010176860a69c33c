//! `quarry schedule set`: changes a schedule in place.

use super::{Which, every};
use crate::context::Context;
use crate::error::UsageError;
use crate::parse::exclude::Excludes;
use crate::parse::path::RemotePath;
use crate::parse::{value, zone};
use anyhow::Result;
use jiff::tz::TimeZone;
use quarry_client::Client;
use quarry_common::retention::Retention;
use quarry_common::typed::clean;
use quarry_common::wire::meta::{Plan, When};

/// Change the times, retention rules or patterns of a schedule
///
/// The flags are those of 'add', and settings without a flag stay. New patterns replace all old ones. New rules apply to
/// the schedule's existing snapshots and backups too, from its next run on.
///
/// Without flags, this confirms that the directory has moved: 'quarry status' expects no more backups of its former paths.
#[derive(Debug, clap::Args)]
pub struct Set {
    #[command(flatten)]
    which: Which,
    /// Interval between snapshots
    #[arg(long, value_name = "DURATION", value_parser = every)]
    every: Option<u32>,
    /// Cron expression
    #[arg(long, value_name = "EXPRESSION", conflicts_with = "every")]
    cron: Option<String>,
    /// Time zone of the runs and of both retention rules
    #[arg(long, value_name = "ZONE", value_parser = value::zone, allow_hyphen_values = true)]
    timezone: Option<TimeZone>,
    /// Snapshots to keep
    #[arg(long, value_name = "RULE", value_parser = value::retention)]
    keep: Option<Retention>,
    /// Backups to keep
    #[arg(long, value_name = "RULE", value_parser = value::retention)]
    keep_backups: Option<Retention>,
    /// Keep all backups
    #[arg(long, conflicts_with = "keep_backups")]
    keep_all_backups: bool,
    #[command(flatten)]
    excludes: Excludes,
    /// Remove all patterns
    #[arg(long, conflicts_with_all = ["exclude", "exclude_from", "include", "include_from"])]
    no_patterns: bool,
}

impl Set {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors; a [`UsageError`] for invalid patterns.
    pub async fn run(self, context: &Context) -> Result<()> {
        let work = async |client: &Client| {
            let schedule = self.which.find(client).await?;
            let plan = self.apply(schedule.plan.clone())?;
            // A script that repeats its settings must not confirm a move.
            if plan == schedule.plan && self.has_flags() {
                return Ok(schedule);
            }
            Ok(client.set_schedule(&schedule, plan).await?)
        };
        let changed = context.with_client(work).await?;
        if context.json {
            context.print_json(&super::value(
                RemotePath::parse(&self.which.dir)?.bytes(),
                &changed,
            ))
        } else {
            Ok(())
        }
    }

    fn has_flags(&self) -> bool {
        let has_times = self.every.is_some() || self.cron.is_some() || self.timezone.is_some();
        let has_rules = self.keep.is_some() || self.keep_backups.is_some() || self.keep_all_backups;
        has_times || has_rules || self.no_patterns || self.excludes.is_given()
    }

    fn apply(&self, mut plan: Plan) -> Result<Plan> {
        let cron = self.cron.as_ref().map(|text| When::Cron(clean(text)));
        plan.when = self.every.map(When::Every).or(cron).unwrap_or(plan.when);
        let keep: Retention = plan.keep.parse()?;
        let keep_backups = plan.keep_backups.as_deref().map(str::parse).transpose()?;
        let zone = zone::named(
            self.timezone.clone(),
            self.keep.iter().chain(&self.keep_backups),
        )?;
        let zone = zone.map_or_else(|| keep.zone(), Ok)?;
        let in_zone = |rule: Retention| rule.in_zone(&zone).to_string();
        let keep = self.keep.clone().unwrap_or(keep);
        plan.keep = in_zone(keep);
        plan.keep_backups = self
            .keep_backups
            .clone()
            .or(keep_backups)
            .filter(|_| !self.keep_all_backups)
            .map(in_zone);
        if self.no_patterns || self.excludes.is_given() {
            plan.backup = plan.backup_target().map(str::to_owned);
        }
        Ok(plan
            .excluding(&self.excludes.read()?)
            .map_err(|error| UsageError::new(error.text))?)
    }
}
