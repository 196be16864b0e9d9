//! The inputs of a prediction.

use std::collections::{BTreeMap, BTreeSet};

use fabric::NodeId;
use fabric::model::{MachineRecord, Name, VolumeRecord};
use raft_store::command::Phase;
use raft_store::policies::protection::Protection;
use raft_store::policies::units::{Members, Unit};
use raft_store::state::State;
use smartnode_api_types::types::{Standby, UnitStandby};
use smartnode_cluster::Health;
use smartnode_scheduler::{FailoverForecast, Outage};

use super::directories::Directories;
use crate::outcomes::Outcome;

/// The members of the Raft group.
#[derive(Debug, Clone, Default)]
pub(super) struct Consensus {
    /// Includes witnesses.
    pub voters: Vec<NodeId>,
    /// The nodes with a replica of the key-value stores.
    pub store_replicas: Vec<NodeId>,
}

/// One observation of the cluster.
pub(super) struct ClusterFacts {
    pub forecast: FailoverForecast,
    pub health: Health,
    pub consensus: Consensus,
    pub now_ms: u64,
    pub directories: Directories,
    /// Only the nodes that are down already.
    pub current_outage: Outage,
    /// The services and machines whose primary is at another site, by tenant.
    standby_workloads: BTreeMap<Name, BTreeSet<Name>>,
    pub node_outages: BTreeMap<NodeId, Outage>,
    /// Nodes without a zone form one zone. Empty if no node has a zone.
    pub zone_outages: BTreeMap<String, Outage>,
}

impl ClusterFacts {
    pub(super) fn new(forecast: FailoverForecast, health: Health, consensus: Consensus, now_ms: u64) -> Self {
        let nodes = &forecast.state().nodes;
        let node_outages = nodes.keys().map(|node| (*node, forecast.outage([*node]))).collect();
        let mut zones = BTreeMap::<String, Vec<NodeId>>::new();
        if nodes.values().any(|node| !node.zone.is_empty()) {
            nodes.values().for_each(|node| zones.entry(node.zone.clone()).or_default().push(node.id));
        }
        let zone_outages = zones.into_iter().map(|(zone, nodes)| (zone, forecast.outage(nodes))).collect();
        let mut standby_workloads = BTreeMap::<Name, BTreeSet<Name>>::new();
        for group in forecast.state().site_groups().filter(|it| it.value.ownership.phase != Phase::Primary) {
            let Some(tenant) = group.key.tenant.clone() else { continue };
            standby_workloads.entry(tenant).or_default().extend(group.value.machines.iter().cloned());
        }
        let (current_outage, directories) = (forecast.outage([]), Directories::default());
        ClusterFacts {
            forecast,
            health,
            consensus,
            now_ms,
            directories,
            current_outage,
            standby_workloads,
            node_outages,
            zone_outages,
        }
    }

    pub(super) fn state(&self) -> &State {
        self.forecast.state()
    }

    pub(super) fn with_directories(self, directories: Directories) -> Self {
        ClusterFacts { directories, ..self }
    }

    /// The number of additional voters with which the quorum would survive an outage.
    pub(super) fn missing_voters(&self, outage: &Outage) -> usize {
        let voters = &self.consensus.voters;
        (2 * voters.iter().filter(|node| outage.has_lost(**node)).count() + 1).saturating_sub(voters.len())
    }

    /// Like [`State::is_standby`], without a scan of the tenant's standbys.
    pub(super) fn is_standby(&self, machine: &MachineRecord) -> bool {
        let name = self.state().service_of(machine.id).map_or(&machine.name, |service| &service.name);
        self.standby_workloads.get(&machine.tenant).is_some_and(|names| names.contains(name))
    }
}

/// The data about a unit that is not in the ledger.
#[derive(Debug, Clone, Default)]
pub(super) struct UnitRecords {
    pub backup: Outcome,
    pub has_interrupted_restore: bool,
    pub backup_drill: Outcome,
    pub standby_drill: Outcome,
    pub standby: Option<UnitStandby>,
    /// The standbys that have volumes of the unit, with or without a declaration.
    pub volume_standbys: Vec<Standby>,
}

/// Whether a unit has a key-value store.
pub(super) fn has_store(members: &Members<'_>) -> bool {
    let services = members.services.iter().map(|service| &service.spec.machine);
    services.chain(members.machines.iter().map(|machine| &machine.spec)).any(|it| !it.options.kv.is_empty())
}

/// A unit in its cluster.
pub(super) struct UnitFacts<'a> {
    pub cluster: &'a ClusterFacts,
    pub unit: &'a Unit,
    pub members: &'a Members<'a>,
    pub protection: Protection,
    pub records: UnitRecords,
}

impl<'a> UnitFacts<'a> {
    pub(super) fn state(&self) -> &'a State {
        self.cluster.state()
    }

    /// Whether the unit runs at another site.
    pub(super) fn is_standby(&self) -> bool {
        let (state, machines) = (self.state(), &self.members.machines);
        state.is_unit_standby(self.unit)
            || (!machines.is_empty() && machines.iter().all(|it| self.cluster.is_standby(it)))
    }

    /// The volumes with data that this site owns. An external volume counts only if a machine writes to it.
    pub(super) fn data_volumes(&self) -> Vec<&'a VolumeRecord> {
        let state = self.state();
        let has_data = |volume: &&VolumeRecord| match volume.options.outside {
            Some(_) => state.users_of(volume).iter().any(|user| user.spec.options.writes_to(Some(&volume.name))),
            None => {
                let is_used = volume.primary.is_some_and(|primary| primary.settled);
                !volume.options.is_standby() && (is_used || !state.nodes_with_good_copy(volume).is_empty())
            }
        };
        self.members.volumes.iter().copied().filter(has_data).collect()
    }

    /// The kind and name of the service that a machine belongs to, or of the machine itself.
    pub(super) fn workload_of(&self, machine: &'a MachineRecord) -> (&'static str, &'a Name) {
        self.state().service_of(machine.id).map_or(("machine", &machine.name), |service| ("service", &service.name))
    }

    /// Names the unit as the subject of a finding.
    pub(super) fn subject(&self) -> String {
        format!("{} {}", self.unit.kind.as_str(), self.unit.name)
    }

    /// Names a volume's user, since users know their services better than their volumes.
    pub(super) fn volume_subject(&self, volume: &VolumeRecord) -> String {
        let users = self.state().users_of(volume);
        let own = users.into_iter().find(|user| self.state().unit_of_machine(user).as_ref() == Some(self.unit));
        let (kind, name) = own.map_or(("volume", &volume.name), |user| self.workload_of(user));
        format!("{kind} {name}")
    }

    /// A command line in the unit's tenant.
    pub(super) fn command(&self, args: &str) -> String {
        format!("smartnode --tenant {} {args}", self.unit.tenant)
    }
}
