//! Creates the credentials and default settings of a new cluster: its certificate authority (CA),
//! server identities and client files.

use anyhow::{Context as _, Result};
use quarry_client::{ClientFile, MetaAddress};
use quarry_common::durable;
use quarry_common::identity::{Authority, PeerName, SERVER_VALID, USER_VALID};
use quarry_common::ids::{ClusterId, ServerId};
use quarry_common::limits::REPLICAS_MAX;
use quarry_common::map::Redundancy;
use quarry_common::map::placement::pg_count_for;
use std::path::Path;
use std::time::SystemTime;

/// The PG count of a new pool, which is the one that the balancer wants.
pub fn pg_count(disks: u32, replicas: u8) -> u32 {
    let redundancy = Redundancy::Replicated {
        replicas,
        min_members: 1,
    };
    pg_count_for(disks as usize, redundancy)
}

/// The default number of replicas for a cluster of this size.
pub fn default_replicas(dataservers: u32) -> u8 {
    dataservers.clamp(1, 3) as u8
}

/// The default number of members that a PG needs to accept writes.
pub fn default_min_members(replicas: u8) -> u8 {
    replicas.min(2)
}

/// The valid replica counts.
pub const REPLICAS: std::ops::RangeInclusive<i64> = 1..=REPLICAS_MAX as i64;

/// Creates a CA with a new cluster id.
///
/// # Errors
/// Key generation fails.
pub fn authority() -> Result<Authority> {
    let cluster = ClusterId(rand::random());
    Ok(Authority::create(cluster, SystemTime::now())?)
}

/// Writes the CA and its private key with mode 0600.
///
/// # Errors
/// The file cannot be written.
pub fn save_authority(authority: &Authority, path: &Path) -> Result<()> {
    durable::replace_private(path, authority.to_pem().as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Issues a server's identity and writes it to a file.
///
/// # Errors
/// The file cannot be written.
pub fn issue_server(authority: &Authority, name: &PeerName, path: &Path) -> Result<()> {
    let identity = authority.issue(name, SERVER_VALID, SystemTime::now())?;
    Ok(identity.save(path)?)
}

/// Issues a user's certificate and returns the client file.
///
/// # Errors
/// The user name is invalid.
pub fn client_file(
    authority: &Authority,
    user: &str,
    metaservers: &[(ServerId, String)],
) -> Result<ClientFile> {
    let name = PeerName::user(authority.cluster(), user)?;
    let identity = authority.issue(&name, USER_VALID, SystemTime::now())?;
    let addresses = metaservers.iter().map(|(id, address)| MetaAddress {
        id: *id,
        address: address.clone(),
    });
    Ok(ClientFile {
        cluster: authority.cluster(),
        metaservers: addresses.collect(),
        identity: identity.to_pem().to_owned(),
        user: user.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_a_member_of_50_to_100_groups() {
        for (disks, replicas) in [(1, 1), (2, 2), (3, 3), (12, 3), (100, 3), (1000, 3)] {
            let count = pg_count(disks, replicas);
            let each = f64::from(count) * f64::from(replicas) / f64::from(disks);
            assert!(
                count.is_power_of_two() && (50.0..=100.0).contains(&each),
                "{disks}: {each}"
            );
        }
    }

    #[test]
    fn a_large_cluster_gets_no_more_groups_than_the_balancer_handles() {
        let counts =
            [(3_933, 3), (6_000, 1), (6_000, 8)].map(|(disks, replicas)| pg_count(disks, replicas));
        assert_eq!(counts, [65_536, 65_536, 32_768]);
    }

    #[test]
    fn small_clusters_keep_as_many_copies_as_they_can() {
        let of = |dataservers| {
            let replicas = default_replicas(dataservers);
            (replicas, default_min_members(replicas))
        };
        assert_eq!(
            [of(1), of(2), of(3), of(9)],
            [(1, 1), (2, 2), (3, 2), (3, 2)]
        );
    }
}
