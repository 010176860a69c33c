//! Prepares a new leader of shard 0, and creates the cluster's state if there is none.

use super::ClusterService;
use crate::config::ClusterSeed;
use crate::serve::leadership::BootstrapOptions;
use quarry_common::Result;
use quarry_common::ids::{KeyNumber, ServerId};
use quarry_common::token::Key;
use quarry_common::version::{Feature, FeatureLevel};
use quarry_metaserver_state::cluster::authority;
use quarry_metaserver_state::cluster::map_state::bootstrap::Bootstrap;
use quarry_metaserver_state::machine::command::Action;

/// The undelete period of a new cluster in seconds: one day.
const UNDELETE_FOR: u32 = 24 * 3600;

impl ClusterService {
    pub(in crate::serve) async fn begin_first_shard(
        &self,
        bootstrap_options: &BootstrapOptions,
    ) -> Result<()> {
        self.load_map()?;
        let members = self.voters();
        match (self.map().topology.pools.len(), &bootstrap_options.seed) {
            // A new cluster has had no leader, so no cache leases can exist.
            (0, Some(seed)) => {
                let begin = Action::BootstrapAt(bootstrap(seed, members), FeatureLevel::LATEST);
                self.change_map(begin).await?;
            }
            _ => self.invalidations.table().handle_lead(),
        }
        self.adopt_authority().await?;
        self.follow_members().await?;
        self.load_map()
    }

    /// Discards the old secrets if this metaserver has a newer certificate authority than the state.
    pub(super) async fn adopt_authority(&self) -> Result<()> {
        let adopted = authority::replaced_at(&*self.kv)?;
        if let Some(at) = self
            .authority
            .replaced_at()
            .filter(|at| Some(*at) > adopted)
            && self.offers(Feature::AuthorityReplacement)?
        {
            self.change_map(Action::AdoptAuthority(at, rand::random()))
                .await?;
            tracing::warn!(
                "the CA was replaced: all earlier certificates, keys and tokens are invalid"
            );
        }
        Ok(())
    }
}

fn bootstrap(seed: &ClusterSeed, metaservers: Vec<(ServerId, String)>) -> Bootstrap {
    Bootstrap {
        cluster: seed.cluster,
        metaservers,
        pool: seed.pool(),
        capability_key: Key {
            number: KeyNumber(1),
            secret: rand::random(),
        },
        users: seed.users.clone(),
        undelete: UNDELETE_FOR,
    }
}
