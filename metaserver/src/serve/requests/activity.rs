//! Counts requests by user, machine and directory, but only while an admin asks for that.

use super::caller::Peer;
use super::holders::remote;
use crate::serve::ShardService;
use quarry_common::Result;
use quarry_common::fair_queue::ClientId;
use quarry_common::ids::{InodeId, Uid};
use quarry_common::sync::lock;
use quarry_common::wire::meta::clients::{ACTIVITY_PAUSE_MAX, Activity, Load};
use quarry_common::wire::meta::files::FileReply;
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{
    Contents, FileKind, MetaBody, MetaReply, MetaRequest, NewExtent, Op, OpReply, ReadReply, Source,
};
use quarry_metaserver_state::read;
use quarry_metaserver_store::blocking;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// Further requests in a period count for their user and machine, but for no directory.
const SOURCES_MAX: usize = 50_000;

/// The length of each list in a reply.
const BUSIEST_MAX: usize = 200;

/// The sender and the subject of a request.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Origin {
    uid: Uid,
    /// A shared mount reads and writes data as itself, so the file's owner stands in for the user.
    is_shared: bool,
    machine: String,
    inode: Option<InodeId>,
}

/// The connection that has asked, the start, and the requests since.
type Period = (ClientId, Instant, HashMap<Origin, Load>);

/// The current period of each connection that has asked.
#[derive(Default)]
pub(super) struct Periods {
    is_any: AtomicBool,
    all: Mutex<Vec<Period>>,
}

impl Periods {
    pub fn is_counting(&self) -> bool {
        self.is_any.load(Ordering::Relaxed)
    }
}

fn written_by(op: &Op) -> u64 {
    let of_extents = |extents: &[NewExtent]| {
        let data = extents
            .iter()
            .filter(|one| !matches!(one.source, Source::Hole | Source::Punch));
        data.fold(0, |sum: u64, one| sum.saturating_add(one.len))
    };
    match op {
        Op::CommitExtents { extents, .. } | Op::Append { extents, .. } => of_extents(extents),
        Op::Publish(file) | Op::PublishPath(file) => match &file.contents {
            Contents::Extents { extents, .. } => of_extents(extents),
            _ => 0,
        },
        Op::List { ops, .. } | Op::Once { ops, .. } => {
            ops.iter().map(written_by).fold(0, u64::saturating_add)
        }
        Op::Delegation(quarry_common::wire::meta::delegation::DelegationOp::Batch(batch)) => batch
            .steps
            .iter()
            .map(|step| written_by(&step.op))
            .fold(0, u64::saturating_add),
        // Leases and objects have their data in chunks.
        other => other.receipts().map(|receipt| u64::from(receipt.len)).sum(),
    }
}

fn busiest<K>(all: BTreeMap<K, Load>) -> Vec<(K, Load)> {
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(_, load)| Reverse(load.micros));
    all.truncate(BUSIEST_MAX);
    all
}

impl ShardService {
    /// Counts a request that was answered.
    pub(super) fn count_activity(
        &self,
        peer: &Peer,
        request: MetaRequest,
        reply: Option<&MetaReply>,
        began: Instant,
    ) {
        let mut load = Load {
            micros: began.elapsed().as_micros() as u64,
            ..Load::default()
        };
        let mut inode = match &request.body {
            MetaBody::Read(read) => {
                load.reads = 1;
                read.main_inode()
            }
            MetaBody::Mutate { op, .. } => {
                (load.changes, load.written_bytes) = (
                    op.change_count() as u64,
                    reply.map_or(0, |_| written_by(op)),
                );
                op.main_inode()
            }
            _ => return,
        };
        match reply {
            Some(MetaReply::Read(ReadReply::Extents(page))) => {
                load.read_bytes = page.extents.iter().map(|one| one.len).sum()
            }
            // A request by path names only the root.
            Some(MetaReply::Read(ReadReply::Files(FileReply::File { attr, extents }))) => {
                (inode, load.read_bytes) = (
                    Some(attr.inode),
                    extents.as_ref().map_or(0, |page| page.size),
                );
            }
            Some(MetaReply::Read(ReadReply::Resolved(found))) => inode = Some(found.parent.inode),
            Some(MetaReply::Done(OpReply::Attr(attr))) if inode == Some(InodeId::ROOT) => {
                inode = Some(attr.parent)
            }
            _ => {}
        }
        let is_mounts_own = request.act_as.is_none() && peer.watch().is_some();
        let Ok(caller) = self.caller(peer, request.act_as, &[]) else {
            return;
        };
        let mut origin = Origin {
            uid: caller.uid,
            is_shared: caller.has_claim(Claim::AnyUser)
                || is_mounts_own && (caller.superuser || caller.is_confined()),
            machine: if caller.is_confined() {
                peer.name.id().to_owned()
            } else {
                remote(&peer.connection).machine()
            },
            inode,
        };
        let periods = &self.handlers.activity;
        let mut all = lock(&periods.all);
        all.retain(|(_, began, _)| began.elapsed() < ACTIVITY_PAUSE_MAX);
        periods.is_any.store(!all.is_empty(), Ordering::Relaxed);
        for (.., loads) in all.iter_mut().filter(|(asker, ..)| *asker != peer.client) {
            origin.inode = inode.filter(|_| loads.len() < SOURCES_MAX);
            loads.entry(origin.clone()).or_default().add(load);
        }
    }

    /// Ends the period of an admin's connection, and starts the next one.
    pub(super) fn activity(&self, peer: &Peer) -> Result<Activity> {
        self.check_admin(peer)?;
        let ended = {
            let mut all = lock(&self.handlers.activity.all);
            let own = all.iter().position(|(asker, ..)| *asker == peer.client);
            let ended = own.map(|at| all.swap_remove(at));
            all.push((peer.client, Instant::now(), HashMap::new()));
            self.handlers.activity.is_any.store(true, Ordering::Relaxed);
            ended
        };
        let Some((_, began, loads)) = ended else {
            return Ok(Activity::default());
        };
        let millis = began.elapsed().as_millis() as u64;
        let inodes = Vec::from_iter(loads.keys().filter_map(|origin| origin.inode));
        let attrs = blocking(|| read::attrs(&*self.kv.view(), &inodes))?;
        let attrs: HashMap<_, _> = attrs.iter().map(|attr| (attr.inode, attr)).collect();
        let mut users = BTreeMap::new();
        let mut machines = BTreeMap::new();
        let mut dirs = BTreeMap::new();
        for (origin, load) in loads {
            let attr = origin.inode.and_then(|inode| attrs.get(&inode));
            let uid = attr
                .filter(|_| origin.is_shared)
                .map_or(origin.uid, |attr| attr.uid);
            Load::add(users.entry(uid).or_default(), load);
            Load::add(machines.entry(origin.machine).or_default(), load);
            if let Some(attr) = attr.filter(|attr| attr.links > 0) {
                let dir = if attr.kind == FileKind::Directory { attr.inode } else { attr.parent };
                Load::add(dirs.entry(dir).or_default(), load);
            }
        }
        Ok(Activity {
            millis,
            users: busiest(users),
            machines: busiest(machines),
            directories: busiest(dirs),
        })
    }
}
