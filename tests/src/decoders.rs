//! A table of every decoder of network messages, stored data and user-supplied files, each with valid
//! samples, the types that it reads, and its golden bytes.
//!
//! The chunk and segment formats are private to the dataserver, which fuzzes them in its own tests.

use crate::annotate::{annotate, hex};
use crate::sampler::Sampler;
use anyhow::Result;
use quarry_client::ClientFile;
use quarry_common::codec;
use quarry_common::erasure::{self, FragmentIndex, Scheme, Trailer};
use quarry_common::identity::{Authority, Identity, PeerName, SERVER_VALID, USER_VALID};
use quarry_common::ids::{
    ChunkId, ClusterId, DiskId, Epoch, FileOffset, InodeId, KeyNumber, LockOwner, PgId, PoolId,
    ServerId, SessionId, ShardId, Slot, Version,
};
use quarry_common::limits::BLOCK_LEN;
use quarry_common::locks::LockKind;
use quarry_common::time::Nanos;
use quarry_common::wire::Revision;
use quarry_common::wire::data::fragment::{ReadHeader, WriteFragment};
use quarry_common::wire::data::frame::{HEAD_LEN, Head, decode_crcs};
use quarry_common::wire::data::ticket::{FileRun, FileTicket};
use quarry_common::wire::data::{
    DataReply, DataRequest, ReadChunk, ReadReply, WriteChunk, WriteReply,
};
use quarry_common::wire::meta::backups::Job;
use quarry_common::wire::meta::fsck::Reconciliation;
use quarry_common::wire::meta::shards::ShardTable;
use quarry_common::wire::meta::{MetaAnswer, MetaRequest, Push, PushReply, not_leader};
use quarry_dataserver::DataserverConfig;
use quarry_metaserver::kv::Family;
use quarry_metaserver::raft::entry::{Entry, decode_answers, encode_answers};
use quarry_metaserver::state::command::{Answer, Command};
use quarry_metaserver::state::history::{self, CoverId};
use quarry_metaserver::state::keys::{self, CoverKey, MapKey, SecretKey, SessionKey, SystemKey};
use quarry_metaserver::state::map_state::retirement;
use quarry_metaserver::state::records::{self, Record};
use quarry_metaserver::state::recovery;
use quarry_metaserver::state::schedules::ScheduleRecord;
use quarry_metaserver::state::undelete::RemovedRecord;
use quarry_metaserver::state::{accounts, certificates, data_records, gateway, join, rotation};
use quarry_metaserver::state::{commit, copies, prepared};
use quarry_metaserver::{ClusterSeed, MetaserverConfig, gather, intershard, transaction};
use quarry_metaserver_state::cluster::map_state::journal::JournalRecord;
use quarry_metaserver_state::cluster::map_state::pool_changes::PoolsRecord;
use quarry_metaserver_state::cluster::protection::ProtectionRecord;
use quarry_metaserver_state::cluster::recovery::MountsRecord;
use quarry_metaserver_state::contents::rewrites::RewritesRecord;
use quarry_metaserver_state::engine::sharding::cancellation::Cancellations;
use quarry_metaserver_state::ops::history::backups::{BackupRecord, Lookup};
use quarry_metaserver_state::read::census::reclaimable;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::time::SystemTime;

/// Samples for one decoder: enough to cover every variant of nested enums.
const SAMPLES: usize = 2_000;

/// One decoder.
pub struct Decoder {
    /// The name of the type or format.
    pub name: &'static str,
    /// Valid inputs.
    pub samples: Vec<Vec<u8>>,
    /// The annotated golden bytes, with a line for every variant of every enum. Empty for files that people write.
    pub pinned: Vec<String>,
    /// The structs and enums that the format contains.
    pub types: BTreeSet<&'static str>,
    decode: Decode,
}

enum Decode {
    Bytes(fn(&[u8]) -> bool),
    Text(fn(&str) -> bool),
}

impl Decoder {
    /// Whether the bytes decode. An accepted value is also encoded again.
    pub fn accepts(&self, bytes: &[u8]) -> bool {
        match self.decode {
            Decode::Bytes(accepts) => accepts(bytes),
            Decode::Text(accepts) => std::str::from_utf8(bytes).is_ok_and(accepts),
        }
    }
}

/// The table.
///
/// # Errors
/// The certificates for the samples cannot be created.
pub fn all() -> Result<Vec<Decoder>> {
    let mut table = vec![
        // From the network.
        message::<MetaRequest>("MetaRequest"),
        message::<MetaAnswer>("MetaAnswer"),
        redirects(),
        message::<Push>("Push"),
        message::<PushReply>("PushReply"),
        message::<DataRequest>("DataRequest"),
        message::<Result<DataReply, quarry_common::Error>>("DataReply"),
        message::<WriteChunk>("WriteChunk"),
        message::<WriteReply>("WriteReply"),
        message::<ReadChunk>("ReadChunk"),
        message::<ReadReply>("ReadReply"),
        message::<WriteFragment>("WriteFragment"),
        read_headers(),
        trailers()?,
        tickets(),
        heads(),
        // From other shards.
        message::<intershard::Request>("intershard::Request"),
        message::<transaction::Response>("transaction::Response"),
        message::<gather::Reply>("gather::Reply"),
        message::<reclaimable::Page>("reclaimable::Page"),
        // From the log.
        message::<Entry>("Entry"),
        message::<Command>("Command"),
        message::<Answer>("Answer"),
        answers(),
        // From the state.
        record::<records::InodeRecord>("InodeRecord"),
        record::<records::DentryRecord>("DentryRecord"),
        record::<records::NameRecord>("NameRecord"),
        record::<records::ExtentRecord>("ExtentRecord"),
        record::<records::XattrRecord>("XattrRecord"),
        record::<records::AtimeRecord>("AtimeRecord"),
        record::<records::ChunkRecord>("ChunkRecord"),
        message::<records::Storage>("Storage"),
        record::<quarry_metaserver::state::conversion::TotalsRecord>("TotalsRecord"),
        record::<records::UsageRecord>("UsageRecord"),
        record::<records::NumberRecord>("NumberRecord"),
        record::<records::OrphanRecord>("OrphanRecord"),
        record::<data_records::SessionRecord>("SessionRecord"),
        record::<data_records::AnswersRecord>("AnswersRecord"),
        record::<data_records::RangeRecord>("RangeRecord"),
        record::<data_records::Present>("Present"),
        record::<data_records::LostSessionRecord>("LostSessionRecord"),
        record::<data_records::LostAnswersRecord>("LostAnswersRecord"),
        record::<data_records::TopologyRecord>("TopologyRecord"),
        record::<data_records::RowRecord>("RowRecord"),
        record::<data_records::UserRecord>("UserRecord"),
        record::<data_records::SecretRecord>("SecretRecord"),
        record::<data_records::DoomedRecord>("DoomedRecord"),
        record::<data_records::LockRecord>("LockRecord"),
        record::<history::SnapshotRecord>("SnapshotRecord"),
        record::<history::HistoryRecord>("HistoryRecord"),
        record::<history::CoverRecord>("CoverRecord"),
        record::<RemovedRecord>("RemovedRecord"),
        record::<ScheduleRecord>("ScheduleRecord"),
        record::<accounts::RevokedRecord>("RevokedRecord"),
        record::<accounts::AppliedRecord>("AppliedRecord"),
        record::<accounts::AccessKeyRecord>("AccessKeyRecord"),
        record::<quarry_common::wire::meta::roles::Roles>("Roles"),
        record::<quarry_common::wire::meta::account::KeyLimits>("KeyLimits"),
        record::<quarry_common::wire::meta::account::SecretKey>("SecretKey"),
        record::<quarry_common::wire::meta::mirror::Mirror>("Mirror"),
        record::<quarry_metaserver_state::namespace::fences::Fences>("Fences"),
        record::<quarry_common::wire::meta::roles::Imported>("Imported"),
        record::<quarry_common::wire::meta::machines::Machine>("Machine"),
        record::<accounts::GroupRecord>("GroupRecord"),
        record::<accounts::RemovedUserRecord>("RemovedUserRecord"),
        record::<certificates::CertificatesRecord>("CertificatesRecord"),
        record::<gateway::calls::CallQueueRecord>("CallQueueRecord"),
        record::<gateway::calls::CallRecord>("CallRecord"),
        record::<gateway::leases::LeaseRecord>("LeaseRecord"),
        record::<quarry_metaserver::state::delegation::DelegationRecord>("DelegationRecord"),
        record::<quarry_metaserver_state::engine::delegations::AdoptionRecord>("AdoptionRecord"),
        record::<join::JoinRecord>("JoinRecord"),
        record::<rotation::RotationRecord>("RotationRecord"),
        record::<recovery::CheckpointsRecord>("CheckpointsRecord"),
        record::<MountsRecord>("MountsRecord"),
        record::<recovery::RestoreRecord>("RestoreRecord"),
        record::<retirement::PlansRecord>("PlansRecord"),
        record::<retirement::RemovedDiskRecord>("RemovedDiskRecord"),
        record::<quarry_metaserver::state::scrub::ScrubRecord>("ScrubRecord"),
        record::<quarry_metaserver::state::policies::PoliciesRecord>("PoliciesRecord"),
        record::<quarry_metaserver::state::policies::PassRecord>("PassRecord"),
        record::<ShardTable>("ShardTable"),
        record::<JournalRecord>("JournalRecord"),
        record::<copies::Stamp>("Stamp"),
        record::<copies::Page>("copies::Page"),
        record::<commit::TxnRecord>("TxnRecord"),
        record::<commit::HorizonRecord>("HorizonRecord"),
        record::<prepared::PreparedRecord>("PreparedRecord"),
        record::<prepared::LockSetRecord>("LockSetRecord"),
        record::<prepared::SummaryRecord>("SummaryRecord"),
        record::<Cancellations>("Cancellations"),
        record::<ProtectionRecord>("ProtectionRecord"),
        record::<BackupRecord>("BackupRecord"),
        message::<Lookup>("backups::Lookup"),
        message::<Job>("backups::Job"),
        record::<RewritesRecord>("RewritesRecord"),
        record::<Reconciliation>("Reconciliation"),
        record::<PoolsRecord>("PoolsRecord"),
        state_keys(),
    ];
    table.extend(files()?);
    Ok(table)
}

/// A message, which allows no trailing bytes.
fn message<T: Serialize + DeserializeOwned>(name: &'static str) -> Decoder {
    let mut sampler = Sampler::new(1);
    let full = sampler.full_samples::<T>();
    let samples = (0..SAMPLES).map(|_| codec::encode(&sampler.sample::<T>()));
    let pinned = full.into_iter().map(|value| {
        let text = annotate(&value);
        let read = codec::decode::<T>(name, &codec::encode(&value));
        assert_eq!(read.map(|read| annotate(&read)).as_ref(), Ok(&text));
        text
    });
    Decoder {
        name,
        samples: samples.collect(),
        pinned: pinned.collect(),
        types: sampler.types,
        decode: Decode::Bytes(|bytes| {
            let decoded = codec::decode::<T>("it", bytes);
            decoded.map(|value| codec::encode(&value)).is_ok()
        }),
    }
}

/// A record: a version byte, the known fields, and any trailing fields of newer versions.
fn record<R: Record>(name: &'static str) -> Decoder {
    let mut sampler = Sampler::new(2);
    let samples = (0..SAMPLES).map(|_| sampler.sample::<R>().to_bytes());
    let samples = samples.collect();
    // A transparent type does not tell serde its name.
    sampler.types.insert(name);
    let pinned = Sampler::full::<R>().into_iter().map(|record| {
        let (text, bytes) = (annotate(&record), record.to_bytes());
        assert_eq!(bytes[1..], codec::encode(&record));
        let read = R::from_bytes(&bytes);
        assert_eq!(read.map(|read| annotate(&read)).as_ref(), Ok(&text));
        format!("{:02x} {text}", bytes[0]).trim_end().to_owned()
    });
    Decoder {
        name,
        samples,
        pinned: pinned.collect(),
        types: sampler.types,
        decode: Decode::Bytes(|bytes| {
            let decoded = R::from_bytes(bytes);
            decoded.map(|record| record.to_bytes()).is_ok()
        }),
    }
}

/// `NotLeader` replies in each protocol revision. Released peers parse the text, so it is pinned too.
fn redirects() -> Decoder {
    let (mut samples, mut pinned) = (Vec::new(), Vec::new());
    for revision in [Revision::V1, Revision::V2] {
        for (name, leader) in [("leader", Some((ServerId(3), "m:7410"))), ("none", None)] {
            let answer = MetaAnswer {
                version: Version(1),
                epoch: Epoch(2),
                result: Err(not_leader(leader)),
                watched: None,
            };
            let bytes = answer.encode(revision);
            pinned.push(format!("{revision:?} {name}: {}", hex(&bytes)));
            samples.push(bytes);
        }
    }
    Decoder {
        name: "leader redirects",
        samples,
        pinned,
        types: BTreeSet::new(),
        decode: Decode::Bytes(|bytes| {
            let decoded = MetaAnswer::decode(bytes);
            decoded
                .map(|answer| answer.encode(Revision::LATEST))
                .is_ok()
        }),
    }
}

/// The headers of reads, with and without the index of a fragment.
fn read_headers() -> Decoder {
    let mut samples = Vec::new();
    for read in Sampler::full::<ReadChunk>() {
        for fragment in [None, Some(FragmentIndex(7))] {
            let read = read.clone();
            samples.push(codec::encode(&ReadHeader { read, fragment }));
        }
    }
    Decoder {
        name: "ReadHeader",
        pinned: samples.iter().map(|bytes| hex(bytes)).collect(),
        samples,
        types: BTreeSet::new(),
        decode: Decode::Bytes(|bytes| ReadHeader::decode(bytes).is_ok()),
    }
}

/// The trailers of fragments.
fn trailers() -> Result<Decoder> {
    let mut samples = Vec::new();
    for len in [1, 2 * BLOCK_LEN + 1] {
        let encoded = erasure::encode(Scheme::new(6, 3)?, &[vec![7; len].into()])?;
        samples.push(encoded.trailer.encode().to_vec());
    }
    Ok(Decoder {
        name: "Trailer",
        pinned: samples.iter().map(|bytes| hex(bytes)).collect(),
        samples,
        types: BTreeSet::new(),
        decode: Decode::Bytes(|bytes| Trailer::decode(bytes).is_ok()),
    })
}

/// Tickets for chunk files, including the client's validation.
fn tickets() -> Decoder {
    let crc = quarry_common::checksum::Crc(7);
    let run = |file_at, len| FileRun { file_at, len };
    let ticket = |runs: Vec<FileRun>| {
        let len = runs.iter().map(|run| run.len).sum::<u32>();
        codec::encode(&FileTicket {
            socket: [1; 16],
            secret: [2; 16],
            proof: [3; 16],
            len,
            crc,
            runs,
            crcs: vec![crc; (len as usize).div_ceil(BLOCK_LEN)],
        })
    };
    Decoder {
        name: "FileTicket",
        samples: vec![
            ticket(vec![]),
            ticket(vec![run(65_536, 100_000)]),
            ticket(vec![run(65_536, 5_000_001), run(5_070_848, 3)]),
        ],
        // Pinned beside its type, and within the replies that carry it.
        pinned: Vec::new(),
        types: BTreeSet::new(),
        decode: Decode::Bytes(|bytes| {
            let ticket = codec::decode::<FileTicket>("it", bytes);
            ticket.is_ok_and(|ticket| ticket.check().is_ok())
        }),
    }
}

fn heads() -> Decoder {
    let crc = quarry_common::checksum::Crc(7);
    let heads = [
        Head::Data { offset: 1, len: 2 },
        Head::Flush { len: 3, crc },
        Head::Seal { len: 4, crc },
    ];
    Decoder {
        name: "Head",
        samples: heads.iter().map(|head| head.encode().to_vec()).collect(),
        pinned: heads
            .iter()
            .map(|head| format!("{head:?}: {}", hex(&head.encode())))
            .collect(),
        types: BTreeSet::new(),
        decode: Decode::Bytes(|bytes| {
            drop(decode_crcs(bytes));
            let head = <&[u8; HEAD_LEN]>::try_from(bytes).ok().map(Head::decode);
            match head {
                Some(Ok(head)) => {
                    assert_eq!(head.encode(), bytes);
                    true
                }
                _ => false,
            }
        }),
    }
}

fn answers() -> Decoder {
    let answers = ["one", "", "three"].map(bytes::Bytes::from);
    Decoder {
        name: "the answers of an entry",
        samples: vec![encode_answers(&answers).to_vec()],
        pinned: vec![hex(&encode_answers(&answers))],
        types: BTreeSet::new(),
        decode: Decode::Bytes(|bytes| decode_answers(bytes).is_ok()),
    }
}

fn state_keys() -> Decoder {
    let (inode, parent, slot) = (InodeId(0x1_0000_0011), InodeId(0x12), Slot(0x102));
    let (pool, chunk, pg) = (PoolId(0x103), ChunkId(9), PgId(6));
    let (offset, at) = (FileOffset(70_000), Version(0x1_0000_0008));
    let (id, owner) = (SessionId(0x1_0000_0005), LockOwner(0x104));
    let session = |part| (format!("{id:?} {part:?}"), keys::session(id, part));
    let secret = |part| (format!("{part:?}"), keys::secret(part));
    let map = |part| (format!("{part:?}"), keys::map(part));
    let cover = |part| (format!("{part:?}"), keys::cover(part));
    let id_of_cover = CoverId {
        newest: at,
        hash: 0x105,
    };
    let old = keys::history(Family::Dentries, &keys::dentry(parent, b"ab"), at);
    let gone = keys::removed(parent, b"ab", at);
    let read_back = [
        (format!("inode {inode}"), keys::inode(inode)),
        (format!("dentry {parent} ab"), keys::dentry(parent, b"ab")),
        (
            format!("name {inode} {parent} ab"),
            keys::name(inode, parent, b"ab"),
        ),
        (
            format!("extent {inode} {offset:?}"),
            keys::extent(inode, offset),
        ),
        (
            format!("xattr {inode} user.x"),
            keys::xattr(inode, b"user.x"),
        ),
        (format!("chunk {pool:?} {chunk}"), keys::chunk(pool, chunk)),
        (
            format!("removed {parent} ab {at:?}"),
            keys::removed(parent, b"ab", at),
        ),
        (
            format!("snapshot {parent} {at:?}"),
            keys::snapshot(parent, at),
        ),
        (
            format!("dead {id_of_cover:?} 7 (history)"),
            keys::dead(id_of_cover, Version(7), &old),
        ),
        (format!("history of dentry {parent} ab until {at:?}"), old),
        cover(CoverKey::Record(id_of_cover)),
        cover(CoverKey::Newest(at, id_of_cover)),
        cover(CoverKey::Bytes(at, id_of_cover)),
        ("expiry 7 (removed)".into(), keys::expiry(Nanos(7), &gone)),
        session(SessionKey::Record),
        session(SessionKey::Range(pool, chunk)),
        session(SessionKey::Answers),
        session(SessionKey::Unnamed(inode)),
        session(SessionKey::OpenChunk(pool, chunk)),
        session(SessionKey::Locked(inode, LockKind::Ranges)),
        session(SessionKey::LockCount),
        session(SessionKey::UnnamedBound),
        (
            format!("lock {inode} {:?} 4096 {id:?} {owner:?}", LockKind::Whole),
            keys::lock(inode, LockKind::Whole, 4_096, (id, owner)),
        ),
        ("user anna".into(), keys::user("anna")),
        ("server 2".into(), keys::server(ServerId(2))),
        secret(SecretKey::Capability(KeyNumber(1))),
        secret(SecretKey::Receipt(KeyNumber(2))),
        map(MapKey::Topology),
        map(MapKey::Row(pool, pg)),
        (
            format!("doomed {pool:?} {chunk}"),
            keys::doomed(pool, chunk),
        ),
    ];
    let system = [
        SystemKey::LastVersion,
        SystemKey::NextInode(slot),
        SystemKey::NextChunk(slot),
        SystemKey::NextDisk,
        SystemKey::NextSession,
        SystemKey::NextReceiptKey,
        SystemKey::Epoch,
        SystemKey::FeatureLevel,
        SystemKey::Orphan(at, inode),
        SystemKey::Trimmed(inode),
        SystemKey::LostSession(id),
        SystemKey::LostAnswers(id),
        SystemKey::UnreferencedChunks,
        SystemKey::DownFor(DiskId(7)),
        SystemKey::Fragmented(inode),
        SystemKey::SnapshotsChanged,
        SystemKey::Released(at),
        SystemKey::Period(inode),
        SystemKey::Rotation,
        SystemKey::BalancePaused,
        SystemKey::MovePace,
        SystemKey::Scrub,
        SystemKey::CountCorrections,
        SystemKey::UnencryptedReads,
        SystemKey::Shard,
        SystemKey::Prepared(ShardId(3), 0x106),
        SystemKey::PreparedSummary,
        SystemKey::InodeLock(inode),
        SystemKey::SessionLock(id),
    ];
    let system = system.map(|part| (format!("{part:?}"), keys::system(part)));
    let pinned = read_back.iter().chain(&system);
    Decoder {
        name: "keys of the state",
        pinned: pinned
            .map(|(name, key)| format!("{name}: {}", hex(key)))
            .collect(),
        samples: read_back.into_iter().map(|(_, key)| key).collect(),
        types: BTreeSet::new(),
        decode: Decode::Bytes(|bytes| {
            [
                keys::parse_inode(bytes).is_ok(),
                keys::parse_dentry(bytes).is_ok(),
                keys::parse_name(bytes).is_ok(),
                keys::parse_extent(bytes).is_ok(),
                keys::parse_xattr(bytes).is_ok(),
                keys::parse_chunk(bytes).is_ok(),
                keys::parse_removed(bytes).is_ok(),
                keys::parse_session(bytes).is_ok(),
                keys::parse_user(bytes).is_ok(),
                keys::parse_server(bytes).is_ok(),
                keys::parse_secret(bytes).is_ok(),
                keys::parse_map(bytes).is_ok(),
                keys::parse_doomed(bytes).is_ok(),
                keys::parse_orphan(bytes).is_ok(),
                keys::parse_trimmed(bytes).is_ok(),
                keys::parse_unreferenced(bytes).is_ok(),
                keys::parse_down(bytes).is_ok(),
                keys::parse_fragmented(bytes).is_ok(),
                keys::parse_snapshot(bytes).is_ok(),
                keys::parse_history(bytes).is_ok(),
                keys::parse_new_name(bytes).is_ok(),
                keys::parse_cover(bytes).is_ok(),
                keys::parse_dead(bytes).is_ok(),
                keys::parse_expiry(bytes).is_ok(),
                keys::parse_released(bytes).is_ok(),
                keys::parse_period(bytes).is_ok(),
                keys::parse_prepared(bytes).is_ok(),
            ]
            .contains(&true)
        }),
    }
}

/// Files that people copy and edit: certificates and TOML.
fn files() -> Result<Vec<Decoder>> {
    let cluster = ClusterId([3; 16]);
    let authority = Authority::create(cluster, SystemTime::now())?;
    let issue = |name, valid| authority.issue(&name, valid, SystemTime::now());
    let server = issue(PeerName::dataserver(cluster, ServerId(1)), SERVER_VALID)?;
    let user = issue(PeerName::user(cluster, "anna")?, USER_VALID)?;
    let client = format!(
        "cluster = '{cluster}'\nuser = 'anna'\nidentity = '''{}'''\n[[metaservers]]\nid = 1\naddress = 'm:7410'\n",
        user.to_pem()
    );
    let metaserver = "listen = '[::]:7410'\nadvertise = 'm:7410'\ndir = 'state'\ncache_mib = 9\nout_after_seconds = 9\n";
    let dataserver = "listen = '[::]:7420'\nmetaservers = [[1, 'm:7410']]\nhost = 'h'\nrack = 'r'\n\
        direct_io = true\nreplace_disk = ['d']\n[[disks]]\npath = 'd'\n";
    let seed = ClusterSeed {
        cluster,
        replicas: 3,
        min_members: 2,
        pg_count: 64,
        dataservers: 3,
        metaservers: vec![(ServerId(1), "m:7410".into())],
        users: vec![],
    };
    Ok(vec![
        text("Identity", server.to_pem(), |text| {
            Identity::from_pem(text).is_ok()
        }),
        text("Authority", &authority.to_pem(), |text| {
            Authority::from_pem(text).is_ok()
        }),
        text("ClientFile", &client, |text| {
            ClientFile::parse(text).is_ok()
        }),
        text("MetaserverConfig", metaserver, |text| {
            toml::from_str::<MetaserverConfig>(text).is_ok()
        }),
        text("DataserverConfig", dataserver, |text| {
            toml::from_str::<DataserverConfig>(text).is_ok_and(|config| config.check().is_ok())
        }),
        text("ClusterSeed", &toml::to_string(&seed)?, |text| {
            toml::from_str::<ClusterSeed>(text).is_ok()
        }),
    ])
}

fn text(name: &'static str, sample: &str, accepts: fn(&str) -> bool) -> Decoder {
    Decoder {
        name,
        samples: vec![sample.as_bytes().to_vec()],
        pinned: vec![],
        types: BTreeSet::new(),
        decode: Decode::Text(accepts),
    }
}
