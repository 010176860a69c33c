//! Fault drills: a cluster under load is killed, paused, partitioned and cut off from power, and must lose nothing.

mod appends;
mod backups;
mod commit;
mod conversion;
mod dataservers;
mod disks;
mod drain;
mod figures;
mod growth;
mod metaserver_damage;
mod metaservers;
mod nbd;
mod rebuild;
mod restore;
mod scrub;
mod split;
