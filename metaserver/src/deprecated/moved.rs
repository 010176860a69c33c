//! The released paths of the items that are defined in the store, Raft and state crates.

/// The key-value store that holds the state.
pub mod kv {
    pub use quarry_metaserver_store::{
        Batch, Change, Family, Kv, KvRead, Mark, Memory, Overlay, Recent, Rocks, RocksOptions,
        Visit, after_prefix, first_key, read_all, try_scan,
    };
}

/// Raft consensus, which orders the commands.
pub mod raft {
    pub use quarry_metaserver_raft::{
        Clock, Consensus, Fatal, GroupMember, Leader, Metrics, Network, Pending, Raft, RaftOptions,
        Replayed, Timing, end_process, not_leader, replay,
    };
    pub use quarry_metaserver_store::{Apply, entry};
}

/// The deterministic state machine.
pub mod state {
    pub use quarry_metaserver_state::cluster::{
        accounts, certificates, copies, join, recovery, rotation, scrub,
    };
    pub use quarry_metaserver_state::contents::{chunks, conversion, gc, policies};
    pub use quarry_metaserver_state::engine::{audit, level};
    pub use quarry_metaserver_state::format::{data_records, keys, op_error, records, text};
    pub use quarry_metaserver_state::namespace::{acls, atimes};
    pub use quarry_metaserver_state::ops::purge;
    pub use quarry_metaserver_state::{fsck, read};

    pub mod access {
        pub use quarry_metaserver_state::format::access_mask::AccessMask;
        pub use quarry_metaserver_state::namespace::access::{
            check, check_lock, check_owner, check_sticky, in_group, ownership, owns, permits,
            shown, sticky_permits,
        };

        #[doc(hidden)]
        pub use crate::state::access::AccessMask as Want;
    }

    pub mod apply {
        pub use quarry_metaserver_state::engine::txn::AppliedCommand;
        pub use quarry_metaserver_state::machine::apply::{Listener, Machine};

        #[deprecated(note = "renamed to `AppliedCommand`")]
        pub type Ran = crate::state::apply::AppliedCommand;
    }

    pub mod border {
        pub use quarry_metaserver_state::dispatch::lowering::{lower, lower_schedule};
        pub use quarry_metaserver_state::engine::sharding::crossing::{
            check_directory_unshadowed, check_local, check_may_share, check_unshadowed, cross,
            shadowing_shards,
        };
        pub use quarry_metaserver_state::engine::usage::removed_from;
        pub use quarry_metaserver_state::format::hidden::{
            hidden_directory, is_hidden, is_kept, kept_directory,
        };
        pub use quarry_metaserver_state::format::shard_set::ShardSet;
        pub use quarry_metaserver_state::format::step::{
            Ancestor, Attributes, DirectoryChange, Entry, Step, Target,
        };
        pub use quarry_metaserver_state::namespace::hidden_directories::{
            begin_shard, make_hidden_directories,
        };
        pub use quarry_metaserver_state::namespace::placement::{self, keep_local};
        pub use quarry_metaserver_state::namespace::retired_directories::{
            is_retired, retire, retired,
        };
        pub use quarry_metaserver_state::shards::border::run;
    }

    pub mod command {
        pub use quarry_metaserver_state::cluster::map_state::bootstrap::Bootstrap;
        pub use quarry_metaserver_state::contents::merge::Merged;
        pub use quarry_metaserver_state::format::reply::{Answer, Reply};
        pub use quarry_metaserver_state::machine::command::{Action, Command};
    }

    pub mod commit {
        pub use quarry_metaserver_state::engine::sharding::commit_records::{
            HorizonRecord, Participation, TxnRecord, advance_horizon, horizon, horizons,
            invalidation_key, is_unconfirmed, load, reserved, unforgotten,
        };
        pub use quarry_metaserver_state::format::reply::Response;
        pub use quarry_metaserver_state::shards::commit::{
            Command, Prepare, RESERVED_AT_ONCE, apply,
        };
    }

    pub mod delegation {
        pub use quarry_metaserver_state::dispatch::delegation::run;
        pub use quarry_metaserver_state::engine::delegations::{DelegationRecord, Table};
    }

    pub mod extents {
        pub use quarry_metaserver_state::contents::extents::{
            Edit, Found, Job, LISTED_EVERY, OVERWRITTEN_MAX, PURGED_AT_ONCE, TRIMS_MAX, find,
            has_trims,
        };
        pub use quarry_metaserver_state::engine::extent_scan::{
            ScanBudget, TooMany, sole, unchanged_since, visible,
        };
        pub use quarry_metaserver_state::format::span;

        #[deprecated(note = "renamed to `ScanBudget`")]
        pub type Looks = crate::state::extents::ScanBudget;
    }

    pub mod gateway {
        pub use quarry_metaserver_state::ops::gateway::leases;

        pub mod calls {
            pub use quarry_metaserver_state::dispatch::once::once;
            pub use quarry_metaserver_state::ops::gateway::calls::{
                CallQueueRecord, CallRecord, REMEMBERED_FOR, is_applied,
            };
        }
    }

    pub mod history {
        pub use quarry_metaserver_state::contents::history_release::{release, waits};
        pub use quarry_metaserver_state::engine::history::{
            AtSnapshot, Holders, Old, Table, find, forget_made, has_snapshots, is_held, keep,
            leave, list, name_made, name_removed, touched,
        };
        pub use quarry_metaserver_state::format::history_records::{
            CoverId, CoverRecord, HistoryRecord, SnapshotRecord,
        };
    }

    pub mod locks {
        pub use quarry_metaserver_state::format::held_lock::{HeldBy, Holder};
        pub use quarry_metaserver_state::sessions::locks::{
            blocker, change, forget, has_any, held,
        };
    }

    pub mod map_state {
        pub use quarry_metaserver_state::cluster::map_state::{
            FEATURE_LEVEL, balance, check_begun, complete, current_epoch, downs, epoch, keys, load,
            number_metaserver, place, raise_feature_level, register, retirement, row, set_disks,
            set_in_use, set_metaservers, split, topology,
        };

        pub mod bootstrap {
            pub use quarry_metaserver_state::cluster::map_state::bootstrap::{
                bootstrap, bootstrap_at,
            };
        }

        pub mod pools {
            pub use quarry_metaserver_state::cluster::map_state::pools::{
                Create, ERASURE_POOLS_MAX, create,
            };
        }

        pub mod users {
            pub use quarry_metaserver_state::cluster::map_state::users::{
                USER_NAME_LEN_MAX, add_user, check_name,
            };
            pub use quarry_metaserver_state::engine::callers::{user, users};
        }
    }

    pub mod merge {
        pub use quarry_metaserver_state::contents::merge::{merge, whole};
    }

    pub mod ops {
        pub use quarry_metaserver_state::dispatch::{dispatch, list, run};
        pub use quarry_metaserver_state::ops::entries::{
            create, link, make, make_node, mkdir, remove_tree, rename, rmdir, symlink, unlink,
        };
        pub use quarry_metaserver_state::ops::files::{
            append, clone, commit_extents, contents, create_unnamed, publish, release_unnamed,
        };
        pub use quarry_metaserver_state::ops::history::{purge_removed, snapshot, undelete};
        pub use quarry_metaserver_state::ops::{lock, set_attr};

        pub mod grant_range {
            pub use quarry_metaserver_state::cluster::map_state::pools::too_few;
            pub use quarry_metaserver_state::ops::files::grant_range::grant_range;
        }

        pub mod names {
            pub use quarry_metaserver_state::format::place::Place;
            pub use quarry_metaserver_state::namespace::names::{
                check_may_add, check_may_remove, check_name, entry, exists, insert, links, look_up,
                not_found, relocate, remove,
            };
        }

        pub mod xattrs {
            pub use quarry_metaserver_state::namespace::xattr_store::{
                CAPABILITIES, forget, keep, no_attribute, replace,
            };
            pub use quarry_metaserver_state::ops::xattrs::{
                check_may_get, is_listed, remove_xattr, set, set_xattr,
            };
        }
    }

    pub mod prepared {
        pub use quarry_metaserver_state::engine::sharding::locks::{
            Change, Lock, LockSetRecord, Mode, Resource, SummaryRecord, any, uses_session,
        };
        pub use quarry_metaserver_state::format::reply::Veto;
        pub use quarry_metaserver_state::sessions::session::Request;
        pub use quarry_metaserver_state::shards::prepared::{
            Fact, PART_LEN_MAX, Part, PreparedRecord, abort, all, commit, facts, find, is_changing,
            locked, pending, prepare, read, unless_changing,
        };
    }

    pub mod receipts {
        pub use quarry_metaserver_state::contents::receipts::{
            accept, check_fragments, check_signatures,
        };

        use crate::kv::KvRead;
        use quarry_common::Result;
        use quarry_common::ids::DiskId;
        use quarry_common::map::Topology;
        use quarry_common::token::Receipt;

        #[deprecated(note = "renamed to `check_signatures`")]
        pub fn check_words(
            state: &dyn KvRead,
            topology: &Topology,
            receipt: &Receipt,
            disks: &[DiskId],
        ) -> Result<Result<()>> {
            crate::state::receipts::check_signatures(state, topology, receipt, disks)
        }
    }

    pub mod schedules {
        pub use quarry_metaserver_state::format::step::Run;
        pub use quarry_metaserver_state::ops::history::schedules::{
            ScheduleRecord, add, change, forget, note_backup, run, schedules,
        };
    }

    pub mod session {
        pub use quarry_metaserver_state::engine::callers::find;
        pub use quarry_metaserver_state::engine::replies::{ReplyCache, settle};
        pub use quarry_metaserver_state::sessions::session::{
            Admission, LOST_MAX, OpenRanges, RANGES_MAX, Request, UNNAMED_MAX, add_range, admit,
            all, check_open, check_own, end, hold, holds, lost_certificate, mark, open, record,
            release, unknown,
        };

        #[deprecated(note = "renamed to `ReplyCache`")]
        pub type Kept = crate::state::session::ReplyCache;
    }

    pub mod shards {
        pub use quarry_metaserver_state::engine::sharding::shard_table::{
            Change, KEY, all, apply, count, table,
        };
    }

    pub mod transaction {
        pub use quarry_metaserver_state::dispatch::transaction::{
            change_object, publish_path, run,
        };
        pub use quarry_metaserver_state::format::step::Update;
    }

    pub mod txn {
        pub use quarry_metaserver_state::engine::txn::{
            Actor, FIRST_INODE_SEQUENCE, Touched, Txn, TxnMark, attr, load, shard_of, stale,
        };
        pub use quarry_metaserver_state::format::hidden::{HIDDEN_DIRECTORY, KEPT_DIRECTORY};

        #[deprecated(note = "renamed to `Actor`")]
        pub type Who<'a> = crate::state::txn::Actor<'a>;
    }

    pub mod undelete {
        pub use quarry_metaserver_state::engine::usage::{grow, grow_and_note};
        pub use quarry_metaserver_state::format::removed_record::RemovedRecord;
        pub use quarry_metaserver_state::namespace::undelete::{
            count_for_spare, expire, first, forget, keep, make_spare, period, release_in,
            set_period, until, until_empty, with_periods,
        };
    }

    pub mod usage {
        pub use quarry_metaserver_state::engine::usage::{
            UsageChange, UsageChanges, kept_for, move_directory, parent_of, remove_directory,
            return_directory,
        };
    }

    #[deprecated(note = "renamed to `gc`")]
    pub mod collect {
        pub use crate::state::gc::{
            ChunkPage, ChunkStatus as Standing, chunk_status as standing, due, forgettable, gone,
            has_part, mark_for_deletion as doom, unreferenced,
        };
    }

    #[deprecated(note = "renamed to `op_error`")]
    pub mod stop {
        pub use crate::state::op_error::{OpError as Stop, OpResult};
    }
}
