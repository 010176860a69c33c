//! Handles the requests that create and change pools, and the dataservers' reports of their device classes.

use crate::controller::balance::wanted_pg_count;
use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::ids::{DiskId, PoolId, ServerId};
use quarry_common::map::ClusterMap;
use quarry_common::map::rules::Rules;
use quarry_common::version::Feature;
use quarry_common::wire::meta::pools::{
    Classes, NewPool, PoolSettings, PoolsOp, check_class, check_pool_name,
};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::map_state::pool_changes::{self, Change};
use quarry_metaserver_state::cluster::map_state::pools::Create;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::collections::BTreeMap;

impl ClusterService {
    /// Answers `AdminOp::CreatePool`.
    pub(super) async fn create_pool(&self, peer: &Peer, new: NewPool) -> Result<PoolId> {
        self.consensus.read_barrier().await?;
        self.check_pool_request(peer, Feature::ErasureCodingAndQuotas, "erasure coding")?;
        self.change_map(Action::CreatePool(self.plan_pool(&new, None)?))
            .await?;
        let NewPool { name, scheme } = new;
        let id = self.pool_named(&name);
        let id = id.ok_or_else(|| Error::bug("a new pool is not in the cluster map"))?;
        tracing::info!(pool = %id, name, %scheme, by = %peer.name, "created an erasure pool");
        Ok(id)
    }

    /// Answers `AdminOp::Pools`.
    pub(super) async fn pools_op(&self, peer: &Peer, op: PoolsOp) -> Result<Classes> {
        self.consensus.read_barrier().await?;
        match &op {
            PoolsOp::Classes => return peer.user().and_then(|_| self.device_classes()),
            PoolsOp::ReportClasses(disks) => {
                self.report_classes(peer.dataserver()?, disks).await?;
                return Ok(Classes::default());
            }
            PoolsOp::Create(new, settings) => {
                self.check_pool_request(
                    peer,
                    Feature::DeviceClasses,
                    "a pool with a class or failure domain",
                )?;
                if let Some(id) = self.pool_named(&new.name) {
                    self.check_pool_settings(id, settings).await?;
                }
                let create = self.plan_pool(new, settings.class.clone().flatten())?;
                self.change_map(Action::Pools(Change::Create(create, settings.clone())))
                    .await?;
            }
            PoolsOp::Set(id, settings) => {
                self.check_pool_request(peer, Feature::PoolChanges, "changing a pool")?;
                self.check_pool_settings(*id, settings).await?;
                self.change_map(Action::Pools(Change::Set(*id, settings.clone())))
                    .await?;
            }
            PoolsOp::Remove(id) => {
                self.check_pool_request(peer, Feature::PoolChanges, "removing a pool")?;
                self.remove_pool(*id).await?;
            }
        }
        tracing::info!(by = %peer.name, ?op, "accepted a change of the pools");
        Ok(Classes::default())
    }

    fn check_pool_request(&self, peer: &Peer, feature: Feature, what: &str) -> Result<()> {
        peer.user()?;
        self.check_admin(peer)?;
        self.require(feature, what)?;
        self.check_not_held("a change of the pools")
    }

    pub(in crate::serve) fn device_classes(&self) -> Result<Classes> {
        let mut classes = pool_changes::record(&*self.kv)?.classes;
        let map = self.map();
        classes
            .disks
            .retain(|disk, _| map.topology.disks.contains_key(disk));
        Ok(classes)
    }

    fn pool_named(&self, name: &str) -> Option<PoolId> {
        let map = self.map();
        let mut pools = map.topology.pools.iter();
        pools.find(|(_, pool)| pool.name == name).map(|(id, _)| *id)
    }

    /// Chooses the number of groups of a new pool on the disks of `class`.
    fn plan_pool(&self, new: &NewPool, class: Option<String>) -> Result<Create> {
        check_pool_name(&new.name)?;
        let mut create = Create {
            name: new.name.clone(),
            scheme: new.scheme,
            pg_count: 1,
        };
        let pool = create.pool();
        let classes = self.device_classes()?;
        let disks = class.map(|class| classes.disks_of(&class));
        let rules = Rules {
            disks: disks.as_deref(),
            ..Rules::of(&pool)
        };
        create.pg_count = wanted_pg_count(&self.map().topology, &rules.applied_to(&pool));
        Ok(create)
    }

    /// Checks that the data of a pool can be copied to where the new settings put it.
    async fn check_pool_settings(&self, id: PoolId, settings: &PoolSettings) -> Result<()> {
        let map = self.map();
        let before = pool_changes::find(&map.topology, id)?;
        let after =
            pool_changes::with_settings(&map.topology, &self.device_classes()?, id, settings)?;
        if after == *before || !pool_changes::adds_demands(before, settings) {
            return Ok(());
        }
        let sizes = self.group_sizes().await?;
        let checked = blocking(|| {
            let mut changed = ClusterMap::clone(&map);
            changed.topology.pools.insert(id, after);
            self.outlook(&changed)
                .check_pool(id, &|pool, pg| sizes.of(pool, pg))
        });
        checked.map_err(|error| error.context(format!("cannot change pool '{}'", before.name)))
    }

    /// Stores those of a dataserver's classes that have changed.
    async fn report_classes(
        &self,
        server: ServerId,
        disks: &[(DiskId, Option<String>)],
    ) -> Result<()> {
        let map = self.map();
        let known = self.device_classes()?;
        let mut changed = BTreeMap::new();
        for (id, class) in disks {
            // A removed disk may still be open.
            let Some(disk) = map.topology.disks.get(id) else {
                continue;
            };
            if disk.server != server {
                let text = format!("disk {id} does not belong to dataserver {server}");
                return Err(Error::new(Code::WrongRole, text));
            }
            class.as_deref().map(check_class).transpose()?;
            if known.disks.get(id) != class.as_ref() {
                changed.insert(*id, class.clone());
            }
        }
        if !changed.is_empty() {
            self.require(Feature::DeviceClasses, "a device class")?;
            let change = Change::Classes(changed.into_iter().collect());
            self.change_map(Action::Pools(change)).await?;
            tracing::info!(%server, "updated the device classes of a dataserver");
        }
        Ok(())
    }
}
