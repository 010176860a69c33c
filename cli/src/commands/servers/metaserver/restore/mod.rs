//! `quarry metaserver restore`: creates a metaserver's directory from a checkpoint and its archive, or from a survivor.

mod origin;
mod settings;
mod target;

use crate::context::Context;
use crate::error::UsageError;
use crate::output::format::{counted, local_rounded_up, rfc3339};
use anyhow::{Result, bail};
use origin::Origin;
use quarry_command::parse::address::{Address, METASERVER_PORT};
use quarry_common::identity::{Authority, PeerName};
use quarry_common::ids::{Epoch, ServerId};
use quarry_common::net::{Dial, Endpoint};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::MetaBody;
use quarry_dataserver::metaservers::Metaservers;
use quarry_deploy::server::config_dir::metaservers_toml;
use quarry_metaserver::recovery::{self, ArchiveReport, Header, RestorePlan, Restored, Source};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use target::Target;
use tokio::task::block_in_place;

/// How long each former metaserver has to say that it leads.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub struct Restore {
    /// A directory of checkpoints (the newest is used, with the archived changes after it), one checkpoint, or the
    /// configuration file or directory of a stopped metaserver
    #[arg(value_name = "SOURCE", value_parser = crate::parse::local::parser())]
    source: PathBuf,
    /// New or empty directory for the restored metaserver's configuration and state
    #[arg(long, visible_alias = "dir", value_name = "DIR", value_parser = crate::parse::local::parser(), required_unless_present = "dry_run")]
    out: Option<PathBuf>,
    /// Address of the restored metaserver. At a former metaserver's address, dataservers and clients find it by
    /// themselves [default: that of the survivor, or of the only metaserver]
    #[arg(long, visible_alias = "advertise", value_name = "HOST:PORT")]
    address: Option<String>,
    /// Restore the metadata as it was at this time, such as '2026-11-20 10:00:05' or '10min', from the archive
    #[arg(long, value_name = "TIME", value_parser = crate::parse::value::past_time)]
    until: Option<Nanos>,
    /// Id of the restored metaserver [default: the id that was at its address, or a new one]
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..1_000_000_000))]
    id: Option<u32>,
    /// File with the cluster's CA, if SOURCE is a state directory without its configuration
    #[arg(long, value_name = "FILE")]
    authority: Option<PathBuf>,
    /// Restore metadata of feature level 1 and raise it to level 2, which servers of release 0.1.0 cannot join
    #[arg(long)]
    finalize_upgrade: bool,
    /// Only verify SOURCE and show what it contains
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    password: super::checkpoint::Password,
}

impl Restore {
    /// Runs the command.
    ///
    /// # Errors
    /// The source is damaged, the target is not empty or cannot be written, or the cluster still has a leader.
    pub async fn run(self, context: &Context) -> Result<()> {
        let address = self
            .address
            .as_deref()
            .map(|text| Address::parse(text, METASERVER_PORT));
        let address = address.transpose()?;
        let mut origin = Origin::find(&self.source, self.authority.as_deref())?;
        if let Some(time) = self.until {
            origin = origin.until(time)?;
        }
        let keys = self.password.keyring()?;
        let Some(out) = self.out.as_deref().filter(|_| !self.dry_run) else {
            let scratch =
                std::env::temp_dir().join(format!("quarry-restore-{:016x}", rand::random::<u64>()));
            let (source, archive) = block_in_place(|| origin.open(&keys, || Ok(scratch)))?;
            return if context.json {
                context.print_json(&source_json(&origin, &source, archive.as_ref()))
            } else {
                context.print(&source_text(&origin, &source, archive.as_ref()))
            };
        };
        let mut target = Target::new(out)?;
        let (source, archive) = block_in_place(|| origin.open(&keys, || target.scratch()))?;
        if source.header.level < FeatureLevel::V2 && !self.finalize_upgrade {
            bail!(
                "this metadata is at feature level 1, and a restore needs level 2: upgrade the program on all \
                 dataservers, then pass --finalize-upgrade"
            );
        }
        let address = address.map_or_else(|| default_address(&source), Ok)?;
        check_no_leader(&source.header).await?;
        let mut former = source.header.metaservers.iter();
        let at_address = former
            .find(|(_, at)| **at == address.text())
            .map(|(id, _)| *id);
        let plan = RestorePlan {
            server: self.id.map(ServerId).or(at_address),
            address: address.text(),
        };
        let (settings, left_out) = origin.settings(&source.header, &address)?;
        let restored = Box::pin(recovery::restore(&source, &plan, &target.state()?)).await?;
        let header = source.header.clone();
        let mut value = source_json(&origin, &source, archive.as_ref());
        let mut described = source_text(&origin, &source, archive.as_ref());
        drop(source);
        target.finish(&header, settings, &address, &restored)?;

        let is_known = at_address == Some(restored.server);
        if !context.json {
            for note in &left_out {
                described.push_str(&format!("left out     {note}\n"));
            }
            return context.print(&(described + &next_steps(out, &address, &restored, is_known)));
        }
        value["incarnation"] = restored.incarnation.number.into();
        value["metaserver"] = json!(restored.server);
        value["address"] = address.text().into();
        value["config"] = out.join(target::CONFIG).display().to_string().into();
        value["settings_left_out"] = left_out.into();
        value["is_former_address"] = is_known.into();
        context.print_json(&value)
    }
}

fn former(header: &Header) -> String {
    let all = header
        .metaservers
        .iter()
        .map(|(id, at)| format!("{id} at {at}"));
    all.collect::<Vec<_>>().join(", ")
}

fn default_address(source: &Source) -> Result<Address> {
    let header = &source.header;
    let is_clear = source.log.is_some() || header.metaservers.len() == 1;
    match header.metaservers.get(&header.server).filter(|_| is_clear) {
        Some(address) => Address::parse(address, METASERVER_PORT),
        None => Err(UsageError::new(format!(
            "pass the address of the restored metaserver with --address HOST:PORT (the former metaservers were {})",
            former(header)
        ))
        .into()),
    }
}

/// Refuses to replace a cluster that still works. Its dataservers would follow the restored metaserver.
async fn check_no_leader(header: &Header) -> Result<()> {
    let name = PeerName::user(header.cluster, "restore")?;
    let authority = Authority::from_pem(&header.authority)?;
    let identity = authority.issue(&name, Duration::from_secs(3600), SystemTime::now())?;
    let endpoint = Endpoint::client(Arc::new(identity))?;
    let metaservers = Metaservers::new(
        Dial::new(endpoint.clone()),
        header.cluster,
        header.metaservers.clone(),
    );
    let question = MetaBody::Map {
        since: Epoch(u64::MAX),
        from: None,
    };
    let answer = metaservers.call(question, PROBE_TIMEOUT).await;
    endpoint.close("the probe has ended").await;
    if answer.is_ok() {
        bail!(
            "the cluster still has a leader among its metaservers ({}), so it needs no restore: replace a lost \
             metaserver with 'quarry metaserver add', or stop all of them to go back to this state",
            metaservers.named()
        );
    }
    Ok(())
}

fn source_json(origin: &Origin, source: &Source, archive: Option<&ArchiveReport>) -> Value {
    let header = &source.header;
    let metaservers = header
        .metaservers
        .iter()
        .map(|(id, at)| json!({ "server": id, "address": at }));
    json!({
        "source": origin.path().display().to_string(),
        "cluster": header.cluster.to_string(),
        "feature_level": header.level.0,
        "shards": header.shards,
        "state_at": rfc3339(header.taken_at),
        "former_incarnation": header.epoch.incarnation(),
        "former_metaservers": metaservers.collect::<Vec<_>>(),
        "archive": archive.map(|archive| json!({
            "checkpoint_at": rfc3339(archive.checkpoint_at),
            "entries": archive.entries,
            "notes": archive.notes,
        })),
        "log": source.log.map(|log| json!({ "term": log.term, "last_index": log.index, "replayed": log.entries })),
    })
}

fn source_text(origin: &Origin, source: &Source, archive: Option<&ArchiveReport>) -> String {
    let header = &source.header;
    let mut text = format!(
        "verified     {}\ncluster      {}\nmetadata     as of {}\nmetaservers  {}\n",
        origin.path().display(),
        header.cluster,
        local_rounded_up(header.taken_at),
        former(header)
    );
    if header.shards > 1 {
        text.push_str(&format!("shards       {}\n", header.shards));
    }
    if header.shards > 1 && source.log.is_some() {
        text.push_str(
            "note         each shard's log ends at its own point, so the last changes across shards may be \
             incomplete: the restore repairs them, and 'restore-status' lists the repairs\n",
        );
    }
    if let Some(archive) = archive {
        text.push_str(&format!(
            "archive      {} replayed after the checkpoint of {}\n",
            counted(archive.entries, "entry", "entries"),
            local_rounded_up(archive.checkpoint_at)
        ));
        for note in &archive.notes {
            text.push_str(&format!("note         {note}\n"));
        }
    } else if source.log.is_none() {
        text.push_str(match origin {
            Origin::Checkpoint(_) => "archive      not used: to replay one, pass --until now\n",
            _ => "archive      none\n",
        });
    }
    if let Some(log) = source.log {
        let replayed = counted(log.entries, "entry", "entries");
        text.push_str(&format!(
            "log          ends in term {} at entry {} ({replayed} replayed)\n",
            log.term, log.index
        ));
    }
    text
}

fn next_steps(out: &Path, address: &Address, restored: &Restored, is_known: bool) -> String {
    let id = restored.server;
    let address = address.text();
    let mut text = format!(
        "\nrestored metaserver {id} at {address} as incarnation {}; start it with:\n  quarry metaserver run --config {}\n",
        restored.incarnation.number,
        out.join(target::CONFIG).display()
    );
    if !is_known {
        text.push_str(&format!(
            "set this in every dataserver.toml, and restart the dataservers:\n  metaservers = {}\n\
             and replace the [[metaservers]] entries of every client file with:\n  [[metaservers]]\n  id = {id}\n  address = \"{address}\"\n",
            metaservers_toml(&[(id, address.clone())])
        ));
    }
    if restored.admin.is_some() {
        text.push_str(&format!(
            "{} is a new client file of an admin\n",
            out.join(target::CLIENT_FILE).display()
        ));
    }
    text + "nothing is deleted until you confirm; continue with 'quarry metaserver restore-status --wait'\n"
}
