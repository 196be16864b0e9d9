//! Collects the facts for predictions. None of them needs a quorum.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{Name, Role};
use fabric::{Code, NodeId};
use raft_store::policies::units::{Members, Unit};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::Standby;
use smartnode_cluster::Health;

use super::directories::Directories;
use super::facts::{ClusterFacts, Consensus, UnitFacts, UnitRecords, has_store};
use crate::handle::Protect;
use crate::outcomes::Activity;

/// Observes many units of one [`ClusterFacts`].
pub(super) struct Observer<'a> {
    protect: &'a Protect,
    cluster: &'a ClusterFacts,
    /// By tenant and volume.
    standbys: BTreeMap<Name, BTreeMap<String, Standby>>,
    /// Whether to read the results of backups and drills that no declaration asks for.
    reads_all_outcomes: bool,
}

impl Protect {
    pub(super) async fn observe_cluster(&self) -> Result<ClusterFacts> {
        let cluster = &self.cluster;
        if cluster.role() != Role::Voter {
            return Err(Failure::denied("this node has only a part of the ledger").hint("send the request to a voter"));
        }
        let status = cluster.ledger().status();
        if status.voters.is_empty() {
            return Err(Failure::new(Code::NotReady, "the list of voters is not available on this node yet"));
        }
        let voters = [status.voters.as_slice(), status.witnesses.as_slice()].concat();
        let consensus = Consensus { voters, store_replicas: [status.voters, status.standbys].concat() };
        let (health, supplements) = (Health::of(cluster), cluster.gossip().supplements());
        let may_lag = |node: &NodeId| {
            *node == cluster.me() || supplements.condition(*node).is_some_and(|it| !it.volumes.is_empty())
        };
        let primaries: BTreeSet<NodeId> = health.active.iter().copied().filter(may_lag).collect();
        let (degraded, image_holders, directories) = tokio::join!(
            self.parts.volumes.degraded_on(primaries),
            self.parts.images.holders_beyond_gossip(),
            Directories::observe(cluster, &consensus.store_replicas),
        );
        let forecast = self.parts.scheduler.forecast(degraded.stale_copies, image_holders);
        Ok(ClusterFacts::new(forecast, health, consensus, cluster.ledger().now_ms()).with_directories(directories))
    }
}

impl<'a> Observer<'a> {
    /// Outside the Raft group, each result costs an RPC, so a list has only the declared ones.
    pub(super) fn new(protect: &'a Protect, cluster: &'a ClusterFacts, is_list: bool) -> Self {
        let reads_all_outcomes = !is_list || protect.cluster.merge_store().is_replica();
        Observer { protect, cluster, standbys: BTreeMap::new(), reads_all_outcomes }
    }

    /// Yields first, so that thousands of units do not block a thread of the runtime.
    pub(super) async fn unit<'u>(&mut self, unit: &'u Unit, members: &'u Members<'u>) -> UnitFacts<'u>
    where
        'a: 'u,
    {
        tokio::task::yield_now().await;
        let (protect, protection) = (self.protect, self.cluster.state().effective_protection(unit));
        let has_interrupted_restore = protect.has_interrupted_restore(unit).await;
        let mut records = UnitRecords { has_interrupted_restore, ..UnitRecords::default() };
        if self.reads_all_outcomes || protection.backup.is_some() {
            records.backup = protect.outcome(unit, Activity::Backup).await;
            records.backup_drill = protect.outcome(unit, Activity::BackupDrill).await;
        }
        if self.reads_all_outcomes || protection.standby.is_some() {
            records.standby_drill = protect.outcome(unit, Activity::StandbyDrill).await;
        }
        if protection.standby.is_some() || self.cluster.state().site_unit(unit).is_some() {
            // Looking for retained stores scans the tenant.
            records.standby = match has_store(members) {
                true => protect.parts.sites.unit_standby(unit).await,
                false => protect.parts.sites.storeless_unit_standby(unit).await,
            };
        }
        if members.volumes.iter().any(|volume| volume.options.site.is_some()) {
            if !self.standbys.contains_key(&unit.tenant) {
                let standbys = protect.parts.sites.standbys(&unit.tenant).await;
                let by_volume = standbys.iter().flat_map(|it| it.volumes.iter().map(|name| (name.clone(), it.clone())));
                self.standbys.insert(unit.tenant.clone(), by_volume.collect());
            }
            let own = members.volumes.iter().filter_map(|volume| self.standbys[&unit.tenant].get(volume.name.as_str()));
            records.volume_standbys = own.cloned().collect();
        }
        UnitFacts { cluster: self.cluster, unit, members, protection, records }
    }
}
