//! The metaserver's TOML configuration, and the seed from which a new cluster is bootstrapped.

use crate::shards::commit::Protocol;
use quarry_common::computer::Computer;
use quarry_common::config::values;
use quarry_common::ids::{ClusterId, PoolId, ServerId};
use quarry_common::limits::{
    CHUNK_LEN_MAX, DELETE_GRACE, DOWN_AFTER, PG_COUNT_MAX, REPLICAS_MAX, SESSION_LEASE,
};
use quarry_common::map::{FailureDomain, Pool, Redundancy};
use quarry_common::wire::meta::User;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::Timing;
use quarry_metaserver_store::Sizes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The shortest session lease. Clients renew six times per lease, and the leader checks leases once a second.
const SESSION_LEASE_SECONDS_MIN: u64 = 3;

/// The upper bound of the session lease and the failure detection timeouts.
const TIMEOUT_SECONDS_MAX: u64 = 3_600;

/// The settings of a metaserver.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetaserverConfig {
    /// The UDP address to listen on.
    #[serde(deserialize_with = "values::listen")]
    pub listen: SocketAddr,
    /// The `host:port` at which others reach it. Defaults to `listen`, which must then be a specific address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// The directory for the metaserver's state, log and snapshots.
    pub dir: PathBuf,
    /// The cluster's metaservers. A new metaserver accepts them until it has the state, and any metaserver tries these
    /// addresses for members that do not answer at their recorded ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub metaservers: Vec<(ServerId, String)>,
    /// Memory for each shard's block cache, in MiB. At the default size, the shards share one cache.
    #[serde(default = "default_cache_mib")]
    pub cache_mib: u64,
    /// Memory for each shard's unflushed changes, in MiB. The default follows the computer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_buffer_mib: Option<u64>,
    /// The threads that flush and compact the state of all shards. The default follows the computer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compaction_threads: Option<u64>,
    /// Unreferenced data is deleted after this many seconds, so that readers which have located it can finish.
    #[serde(default = "default_doom_grace_seconds")]
    pub doom_grace_seconds: u64,
    /// A disk that has been down for this many seconds is marked out, and its data is rebuilt on others.
    #[serde(default = "default_out_after_seconds")]
    pub out_after_seconds: u64,
    /// A session that is not renewed for this many seconds ends, and its locks are released. A deleted file is also kept
    /// this long for clients that have not yet reported it as open. Clients report an open file within 20 s, and those
    /// of the first release renew every 10 s whatever the lease is, so values below the default are meant for tests.
    #[serde(default = "default_session_lease_seconds")]
    pub session_lease_seconds: u64,
    /// A dataserver is down after this many seconds without a heartbeat. The default is also the minimum: the
    /// dataserver's write lease must expire before its disks are replaced.
    #[serde(default = "default_down_after_seconds")]
    pub down_after_seconds: u64,
    /// A disk that went down twice within an hour must stay healthy for this many seconds before it counts as up. The
    /// wait doubles with each further failure, up to 30 times this value. 0 turns the wait off.
    #[serde(default = "default_flap_wait_seconds")]
    pub flap_wait_seconds: u64,
    /// The interval between the Raft leader's heartbeats, in milliseconds. At most a third of the election timeout.
    #[serde(default = "default_heartbeat_interval_ms")]
    pub heartbeat_interval_ms: u64,
    /// A leader that is silent for this many milliseconds is replaced. It must be more than twice the round trip between
    /// the metaservers. The default is also the minimum: the clients' cache lease depends on it.
    #[serde(default = "default_election_timeout_ms")]
    pub election_timeout_ms: u64,
    /// The file to which every change of the namespace is appended as a line of JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit_log: Option<PathBuf>,
    /// The audit log is rotated when it has this many MiB. 0 turns rotation off.
    #[serde(default = "default_audit_log_max_mib")]
    pub audit_log_max_mib: u64,
    /// This many rotated audit logs are kept, and older ones are deleted. 0 keeps all.
    #[serde(default = "default_audit_log_keep")]
    pub audit_log_keep: u32,
    /// Whether the log is archived next to the scheduled checkpoints.
    #[serde(default = "default_archive_log")]
    pub archive_log: bool,
    /// The MiB of short writes per second that a shard accepts into its log. 0 turns staging off.
    #[serde(default = "default_staging_rate_mib")]
    pub staging_rate_mib: u32,
    /// Memory for tracking the caches of clients, in MiB for all shards. By default it follows the computer's memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registrations_mib: Option<u64>,
    /// The commit protocol of the transactions that this server coordinates among three or more shards.
    #[serde(default)]
    pub commit_protocol: Protocol,
    /// The path of the `quarry` program, which runs scheduled backups. Without it, none run.
    #[serde(skip)]
    pub program: Option<PathBuf>,
    /// The settings of the process's other services, such as the dashboard. They are only stored in checkpoints.
    #[doc(hidden)]
    #[serde(skip)]
    pub other_settings: BTreeMap<String, String>,
}

impl MetaserverConfig {
    /// The default settings for a metaserver that listens on `listen` and keeps its state in `dir`.
    pub fn new(listen: SocketAddr, dir: PathBuf) -> MetaserverConfig {
        MetaserverConfig {
            listen,
            advertise: None,
            dir,
            metaservers: Vec::new(),
            cache_mib: default_cache_mib(),
            write_buffer_mib: None,
            compaction_threads: None,
            doom_grace_seconds: default_doom_grace_seconds(),
            out_after_seconds: default_out_after_seconds(),
            session_lease_seconds: default_session_lease_seconds(),
            down_after_seconds: default_down_after_seconds(),
            flap_wait_seconds: default_flap_wait_seconds(),
            heartbeat_interval_ms: default_heartbeat_interval_ms(),
            election_timeout_ms: default_election_timeout_ms(),
            audit_log: None,
            audit_log_max_mib: default_audit_log_max_mib(),
            audit_log_keep: default_audit_log_keep(),
            archive_log: default_archive_log(),
            staging_rate_mib: default_staging_rate_mib(),
            registrations_mib: None,
            commit_protocol: Protocol::default(),
            program: None,
            other_settings: BTreeMap::new(),
        }
    }

    /// Validates the settings, without touching any file.
    ///
    /// # Errors
    /// `Configuration`, which begins with the key and names the remedy.
    pub fn check(&self) -> Result<()> {
        match &self.advertise {
            Some(address) => values::check_address("advertise", address)?,
            None if self.listen.ip().is_unspecified() => {
                return refuse(format!(
                    "listen = '{}' is not an address that other hosts can connect to: set 'advertise'",
                    self.listen
                ));
            }
            None => {}
        }
        values::check_metaservers(self.metaservers.iter().map(|(id, at)| (*id, at.as_str())))?;
        for (key, value, why) in [
            (
                "cache_mib",
                self.cache_mib,
                "would read every record from disk each time: expected 1 or more, typically 256",
            ),
            (
                "registrations_mib",
                self.registrations_mib.unwrap_or(1),
                "would let no mount cache anything: expected 1 or more, typically 1024",
            ),
            (
                "doom_grace_seconds",
                self.doom_grace_seconds,
                "would delete data that clients are still reading: expected 1 or more, typically 300",
            ),
            (
                "out_after_seconds",
                self.out_after_seconds,
                "would rebuild a disk after one late heartbeat: expected 1 or more, typically 600",
            ),
        ] {
            if value == 0 {
                return refuse(format!("{key} = 0 {why}"));
            }
        }
        for (key, value, min) in [
            (
                "session_lease_seconds",
                self.session_lease_seconds,
                SESSION_LEASE_SECONDS_MIN,
            ),
            (
                "down_after_seconds",
                self.down_after_seconds,
                DOWN_AFTER.as_secs(),
            ),
            ("flap_wait_seconds", self.flap_wait_seconds, 0),
        ] {
            if !(min..=TIMEOUT_SECONDS_MAX).contains(&value) {
                return refuse(format!(
                    "{key} = {value} is out of range: expected {min} to {TIMEOUT_SECONDS_MAX}"
                ));
            }
        }
        for (key, value, min, max) in [
            ("write_buffer_mib", self.write_buffer_mib, 16, 16_384),
            ("compaction_threads", self.compaction_threads, 2, 256),
        ] {
            if let Some(value) = value.filter(|value| !(min..=max).contains(value)) {
                return refuse(format!(
                    "{key} = {value} is out of range: expected {min} to {max}"
                ));
            }
        }
        self.timing().map(drop)
    }

    /// The memory and threads for the state.
    pub(crate) fn store_sizes(&self) -> Sizes {
        let default = Sizes::of(Computer::current());
        let bytes = |mib: u64| (mib as usize).saturating_mul(1 << 20);
        Sizes {
            cache_len: bytes(self.cache_mib),
            write_buffer_len: self
                .write_buffer_mib
                .map_or(default.write_buffer_len, bytes),
            jobs: self
                .compaction_threads
                .map_or(default.jobs, |count| count as usize),
        }
    }

    pub(crate) fn has_default_cache(&self) -> bool {
        self.cache_mib == default_cache_mib()
    }

    /// All settings, for the header of a checkpoint. Its entries hold numbers, so any other setting is stored as the name
    /// `KEY = VALUE` in TOML, which release 0.2.0 ignores.
    pub(crate) fn for_checkpoints(&self) -> Vec<(String, u64)> {
        let mut all = match serde_json::to_value(self) {
            Ok(serde_json::Value::Object(own)) => own,
            _ => serde_json::Map::new(),
        };
        // The computer of a restore may be smaller.
        if self.has_default_cache() {
            all.remove("cache_mib");
        }
        for (key, text) in &self.other_settings {
            all.insert(key.clone(), text.as_str().into());
        }
        let set = all.into_iter().filter(|(_, value)| !value.is_null());
        let entries = set.map(|(key, value)| match value.as_u64() {
            Some(number) => (key, number),
            None => (format!("{key} = {value}"), 0),
        });
        entries.collect()
    }

    /// The Raft timeouts.
    ///
    /// # Errors
    /// As [`Timing::from_millis`].
    pub fn timing(&self) -> Result<Timing> {
        Timing::from_millis(self.heartbeat_interval_ms, self.election_timeout_ms)
    }
}

fn refuse(text: String) -> Result<()> {
    Err(Error::new(Code::Configuration, text))
}

fn default_doom_grace_seconds() -> u64 {
    DELETE_GRACE.as_secs()
}

fn default_session_lease_seconds() -> u64 {
    SESSION_LEASE.as_secs()
}

fn default_down_after_seconds() -> u64 {
    DOWN_AFTER.as_secs()
}

fn default_flap_wait_seconds() -> u64 {
    crate::controller::FLAP_WAIT.as_secs()
}

fn default_heartbeat_interval_ms() -> u64 {
    Timing::HEARTBEAT_INTERVAL_MS
}

fn default_election_timeout_ms() -> u64 {
    Timing::ELECTION_TIMEOUT_MS
}

fn default_audit_log_max_mib() -> u64 {
    256
}

fn default_audit_log_keep() -> u32 {
    10
}

fn default_staging_rate_mib() -> u32 {
    16
}

fn default_archive_log() -> bool {
    true
}

fn default_cache_mib() -> u64 {
    Sizes::of(Computer::current()).cache_len as u64 >> 20
}

fn default_out_after_seconds() -> u64 {
    600
}

/// The initial settings of a new cluster. Used only when the state is empty.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterSeed {
    /// The cluster.
    pub cluster: ClusterId,
    /// The number of replicas of each chunk.
    pub replicas: u8,
    /// The fewest members with which a placement group accepts writes.
    pub min_members: u8,
    /// Placement groups of the first pool, a power of two.
    pub pg_count: u32,
    /// Chunk ids are granted only after this many dataservers have registered, so that the first placement covers them
    /// all.
    pub dataservers: u32,
    /// The metaservers and their addresses.
    pub metaservers: Vec<(ServerId, String)>,
    /// The first users.
    pub users: Vec<User>,
}

impl ClusterSeed {
    /// Validates the seed.
    ///
    /// # Errors
    /// `Configuration`, with the remedy.
    pub fn check(&self) -> Result<()> {
        if self.metaservers.is_empty() {
            return refuse(
                "the list of metaservers is empty: add metaservers = [[1, \"host:7410\"]]".into(),
            );
        }
        values::check_metaservers(self.metaservers.iter().map(|(id, at)| (*id, at.as_str())))?;
        let replicas = self.replicas;
        let min_members = self.min_members;
        if !(1..=REPLICAS_MAX).contains(&usize::from(replicas)) {
            return refuse(format!(
                "replicas = {replicas} is out of range: expected 1 to {REPLICAS_MAX}"
            ));
        }
        if u32::from(replicas) > self.dataservers {
            let there_are = match self.dataservers {
                1 => "is 1 dataserver".to_owned(),
                count => format!("are {count} dataservers"),
            };
            return refuse(format!(
                "replicas = {replicas}: there {there_are}, and each replica needs its own: use \
                 fewer replicas or more dataservers"
            ));
        }
        if !(1..=replicas).contains(&min_members) {
            return refuse(format!(
                "min_members = {min_members} is out of range: expected 1 to {replicas}, the value of 'replicas'"
            ));
        }
        if !self.pg_count.is_power_of_two() || self.pg_count > PG_COUNT_MAX {
            return refuse(format!(
                "invalid pg_count = {}: expected a power of two up to {PG_COUNT_MAX} that puts \
                 each disk in 50 to 100 placement groups",
                self.pg_count
            ));
        }
        Ok(())
    }

    /// The first pool.
    pub fn pool(&self) -> (PoolId, Pool) {
        let pool = Pool {
            name: "main".into(),
            redundancy: Redundancy::Replicated {
                replicas: self.replicas,
                min_members: self.min_members,
            },
            failure_domain: FailureDomain::Host,
            pg_count: self.pg_count,
            chunk_len_max: CHUNK_LEN_MAX,
            in_use: false,
            exceptions: BTreeMap::new(),
        };
        (PoolId(1), pool)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> MetaserverConfig {
        MetaserverConfig::new("127.0.0.1:7410".parse().unwrap(), "state".into())
    }

    #[test]
    fn invalid_settings_are_refused_with_the_remedy() {
        assert_eq!(config().check(), Ok(()));
        let mut bad = [(); 10].map(|()| config());
        bad[0].listen = "[::]:7410".parse().unwrap();
        bad[1].advertise = Some("junk".into());
        bad[2].metaservers.push((ServerId(1), "junk".into()));
        bad[3].metaservers.push((ServerId(0), "m:1".into()));
        bad[4].out_after_seconds = 0;
        bad[5].doom_grace_seconds = 0;
        bad[6].cache_mib = 0;
        bad[7].session_lease_seconds = 2;
        bad[8].down_after_seconds = 4;
        bad[9].flap_wait_seconds = u64::MAX;
        let expected = [
            "set 'advertise'",
            "advertise 'junk'",
            "metaserver 1 'junk'",
            "no metaserver 0",
            "out_after_seconds = 0",
            "doom_grace_seconds = 0",
            "cache_mib = 0",
            "session_lease_seconds = 2 is out of range: expected 3 to 3600",
            "down_after_seconds = 4 is out of range: expected 5 to 3600",
            "flap_wait_seconds = 18446744073709551615 is out of range",
        ];
        for (config, expected) in bad.iter().zip(expected) {
            let text = config.check().unwrap_err().text;
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn an_invalid_seed_is_refused_with_the_remedy() {
        let good = ClusterSeed {
            cluster: ClusterId([1; 16]),
            replicas: 3,
            min_members: 2,
            pg_count: 128,
            dataservers: 3,
            metaservers: vec![(ServerId(1), "m:1".into())],
            users: vec![],
        };
        assert_eq!(good.check(), Ok(()));
        let mut bad = [(); 9].map(|()| good.clone());
        bad[0].metaservers.push((ServerId(1), "n:1".into()));
        bad[1].metaservers.clear();
        bad[2].replicas = 0;
        (bad[3].replicas, bad[3].dataservers) = (9, 9);
        bad[4].dataservers = 2;
        bad[5].min_members = 0;
        bad[6].min_members = 4;
        bad[7].pg_count = 100;
        bad[8].pg_count = 1 << 21;
        let expected = [
            "metaservers: metaserver 1 is named twice",
            "the list of metaservers is empty",
            "replicas = 0 is out of range: expected 1 to 8",
            "replicas = 9 is out of range: expected 1 to 8",
            "replicas = 3: there are 2 dataservers",
            "min_members = 0 is out of range: expected 1 to 3",
            "min_members = 4 is out of range: expected 1 to 3",
            "invalid pg_count = 100: expected a power of two",
            "invalid pg_count = 2097152: expected a power of two up to 1048576",
        ];
        for (seed, expected) in bad.iter().zip(expected) {
            let text = seed.check().unwrap_err().text;
            assert!(text.starts_with(expected), "{text}");
        }
    }

    #[test]
    fn only_sizes_that_were_set_override_the_computer_and_reach_checkpoints() {
        let stored = |config: &MetaserverConfig| {
            let all = BTreeMap::from_iter(config.for_checkpoints());
            ["cache_mib", "write_buffer_mib", "compaction_threads"].map(|key| all.get(key).copied())
        };
        let mut config = config();
        assert_eq!(stored(&config), [None; 3]);
        (
            config.cache_mib,
            config.write_buffer_mib,
            config.compaction_threads,
        ) = (7, Some(20), Some(3));
        assert_eq!(stored(&config), [7, 20, 3].map(Some));
        assert_eq!(
            config.store_sizes(),
            Sizes {
                cache_len: 7 << 20,
                write_buffer_len: 20 << 20,
                jobs: 3
            }
        );
        config.compaction_threads = Some(0);
        assert_eq!(config.check().unwrap_err().code, Code::Configuration);
    }
}
