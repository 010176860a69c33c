//! Builds the directory of a restored metaserver: the records of the source, and for each shard a new Raft group with
//! one member.

use super::export;
use super::source::Source;
use crate::server::shard_dir;
use quarry_common::identity::{Authority, Identity, PeerName, SERVER_VALID, USER_VALID};
use quarry_common::ids::{ServerId, ShardId, Version};
use quarry_common::task::BoxFuture;
use quarry_common::time::{Nanos, rounded};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::recovery::Incarnation;
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_raft::{Consensus, Raft, RaftOptions};
use quarry_metaserver_state::cluster::recovery::{Change, Restore, unused_metaserver};
use quarry_metaserver_state::cluster::{accounts, copies};
use quarry_metaserver_state::engine::callers;
use quarry_metaserver_state::format::reply::Answer;
use quarry_metaserver_state::machine::apply::Machine;
use quarry_metaserver_state::machine::command::{Action, Command};
use quarry_metaserver_store::{Kv, blocking};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The timeout for the election of the only member, and for the purge of its log.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// How far this computer's clock may be behind the source's time. Versions and the order of restores depend on it.
const CLOCK_BEHIND_MAX: Duration = Duration::from_secs(60);

/// The restored metaserver.
#[derive(Clone, Debug)]
pub struct RestorePlan {
    /// The metaserver's id, or `None` for an id that was never used.
    pub server: Option<ServerId>,
    /// The metaserver's `host:port`.
    pub address: String,
}

/// The result of a restore.
pub struct Restored {
    /// The new incarnation.
    pub incarnation: Incarnation,
    /// The metaserver's id.
    pub server: ServerId,
    /// The metaserver's new certificate and key.
    pub identity: Identity,
    /// A new certificate and key for one of the admins, whose client files may be lost as well.
    pub admin: Option<Identity>,
}

/// Writes the state of a new incarnation to the directory `dir`, which must not exist. A state at feature level 1 is
/// raised to level 2. The caller removes `dir` after an error.
///
/// # Errors
/// `Exists` if `dir` does; `Configuration` if the clock is behind the source; `ChecksumMismatch` if the source is damaged;
/// IO errors.
pub async fn restore(source: &Source, plan: &RestorePlan, dir: &Path) -> Result<Restored> {
    restore_boxed(source, plan, dir).await
}

fn restore_boxed<'a>(
    source: &'a Source,
    plan: &'a RestorePlan,
    dir: &'a Path,
) -> BoxFuture<'a, Result<Restored>> {
    Box::pin(write_incarnation(source, plan, dir))
}

async fn write_incarnation(source: &Source, plan: &RestorePlan, dir: &Path) -> Result<Restored> {
    let header = &source.header;
    let now = Nanos::now();
    let behind = header.taken_at.since(now);
    if behind > CLOCK_BEHIND_MAX {
        let text = format!(
            "this machine's clock is {} behind the time of the metadata: correct it first",
            rounded(behind)
        );
        return Err(Error::new(Code::Configuration, text));
    }
    if dir.exists() {
        return Err(Error::new(
            Code::Exists,
            format!("{} already exists: choose a new directory", dir.display()),
        ));
    }
    let states = blocking(|| source.load_into(dir, header.shards))?;
    let kv = Arc::clone(&states[0]);

    let after_last = header.incarnation.map(|last| Nanos(last.restored_at.0 + 1));
    let incarnation = Incarnation {
        number: source.take_number(),
        restored_at: after_last.map_or(now, |after_last| after_last.max(now)),
    };
    blocking(|| {
        let states: Vec<&dyn Kv> = states.iter().map(|state| &**state).collect();
        quarry_metaserver_state::fsck::reconcile(&states, incarnation.restored_at)
    })
    .map_err(|error| error.context("cannot reconcile the shards"))?;
    let server = plan
        .server
        .unwrap_or(unused_metaserver(&*kv, incarnation.number)?);
    let metaserver = (server, plan.address.clone());
    for (index, state) in states.into_iter().enumerate() {
        let shard = ShardId(index as u32);
        // Versions that were ahead of the clock may have stayed ahead.
        let last = export::last_version(&*state)?;
        let lead = last.0.saturating_sub(header.taken_at.micros());
        let version = Version(now.micros().saturating_add(lead));
        let salt = rand::random();
        let begin = match shard {
            ShardId::FIRST => Action::Recovery(Change::Restore(Restore {
                incarnation,
                state_at: header.taken_at,
                version,
                metaserver: metaserver.clone(),
                secret: rand::random(),
                salt,
            })),
            _ => Action::Copies(copies::Change::Restore {
                incarnation: incarnation.number,
                version,
                salt,
            }),
        };
        let options = RaftOptions {
            snapshot_entries: 1,
            kept_entries: 0,
            ..RaftOptions::new(&shard_dir(dir, shard), server, shard)
        };
        let raft = Raft::start(options, state, Arc::new(Machine::new())).await?;
        let begun = begin_group(&raft, &metaserver, begin).await;
        begun.and(raft.stop().await)?;
    }

    let authority = Authority::from_pem(&header.authority)?;
    let issue = |name: PeerName, valid| {
        let revoked = accounts::revoked_until(&*kv, name.role, name.id())?;
        authority.issue_after(&name, valid, SystemTime::now(), revoked)
    };
    let admin = callers::users(&*kv)?.into_iter().find(|user| user.admin);
    let admin = admin.map(|user| issue(PeerName::user(header.cluster, &user.name)?, USER_VALID));
    Ok(Restored {
        incarnation,
        server,
        identity: issue(PeerName::metaserver(header.cluster, server), SERVER_VALID)?,
        admin: admin.transpose()?,
    })
}

async fn begin_group(raft: &Raft, member: &(ServerId, String), begin: Action) -> Result<()> {
    raft.init(std::slice::from_ref(member)).await?;
    raft.wait_until_leading(STEP_TIMEOUT).await?;
    for action in [Action::RaiseFeatureLevel(FeatureLevel::V2.0), begin] {
        let seen = Version::default();
        let answer = raft
            .propose(codec::encode(&Command { seen, action }).into())
            .await?;
        codec::decode::<Answer>("a command's reply", &answer)??;
    }
    // The log does not contain the restored records. A new member must get a snapshot, and would not if it could replay
    // the log from its first entry.
    raft.snapshot().await?;
    let purged = async {
        while raft.metrics().purged.is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let purged = tokio::time::timeout(STEP_TIMEOUT, purged).await;
    purged.map_err(|_| Error::bug("the Raft log of the restored metaserver was not purged"))
}
