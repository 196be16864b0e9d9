//! Decides which nodes are eligible for a tenant's machines, volume copies and logs.
//!
//! Scheduling, volume replication, rebalancing, service replica counts and alerts all use [`State::check_eligibility`],
//! so they cannot disagree. Liveness and free disk space are not in the ledger; callers check them separately.

use fabric::model::{Name, RolloutState, ServiceRecord, VolumeRecord};
use fabric::{Code, NodeId, Reason, Refusal, reason};
use thiserror::Error;

use super::State;

/// The feature level from which the ledger checks eligibility for volume moves and service updates.
pub(super) const ELIGIBILITY_LEVEL: u32 = 5;

/// The intended use of a node. Each variant adds to the requirements of the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// Store logs or a fallback copy: the node is not dedicated to another tenant.
    Storage,
    /// Be a volume's primary: the node is one of the tenant's dedicated nodes, if the tenant has any.
    Primary,
    /// Keep its current machines running: the node has a runtime and is not draining.
    Running,
    /// Be a failover target: the node is not cordoned.
    Failover,
    /// Accept a machine now: the node has no planned absence.
    Placement {
        /// Cluster time.
        now_ms: u64,
    },
}

/// Why a node is not eligible. The message is phrased to follow the node's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("{}", self.reason())]
pub enum Ineligible {
    /// The node was removed or never admitted.
    Unknown,
    /// The node has announced a restart or reboot.
    Absent,
    Draining,
    /// The node accepts no new machines.
    Cordoned,
    /// The node belongs to another tenant.
    OtherTenant,
    /// The tenant has dedicated nodes, and this node is not among them.
    NotDedicated,
    /// The node declares no memory. Reported only if no other reason applies.
    NoCapacity,
    /// The node's total capacity is too small for the placement group.
    TooSmall,
    /// The node does not meet a required constraint of the machines.
    Constrained,
}

impl Ineligible {
    pub fn reason(&self) -> Reason {
        match self {
            Self::Unknown => reason!(IsNotInCluster),
            Self::Absent => reason!(IsAbsent),
            Self::Draining => reason!(IsDraining),
            Self::Cordoned => reason!(IsCordoned),
            Self::OtherTenant => reason!(IsDedicatedElsewhere),
            Self::NotDedicated => reason!(IsNotDedicated),
            Self::NoCapacity => reason!(CannotRunMachines),
            Self::TooSmall => reason!(IsTooSmall),
            Self::Constrained => reason!(IsExcluded),
        }
    }
}

impl State {
    /// Checks whether a tenant may use a node for a purpose.
    ///
    /// # Errors
    /// The first [`Ineligible`] variant that applies.
    pub fn check_eligibility(&self, node: NodeId, tenant: &Name, purpose: Purpose) -> Result<(), Ineligible> {
        let record = self.nodes.get(&node).ok_or(Ineligible::Unknown)?;
        if matches!(purpose, Purpose::Placement { now_ms } if record.absent_until_ms > Some(now_ms)) {
            Err(Ineligible::Absent)
        } else if purpose >= Purpose::Running && record.draining {
            Err(Ineligible::Draining)
        } else if purpose >= Purpose::Failover && record.cordoned {
            Err(Ineligible::Cordoned)
        } else if self.dedicated_to(node).is_some_and(|owner| !self.is_within(tenant, owner)) {
            Err(Ineligible::OtherTenant)
        } else if purpose >= Purpose::Primary && !self.is_in_pool(node, tenant) {
            Err(Ineligible::NotDedicated)
        } else if purpose >= Purpose::Running && record.capacity.memory_bytes == 0 {
            Err(Ineligible::NoCapacity)
        } else {
            Ok(())
        }
    }

    /// Whether a service may use a node. A paused update keeps the constraints of the last good template.
    pub fn is_service_node(&self, service: &ServiceRecord, node: NodeId, purpose: Purpose) -> bool {
        let paused = service.last_good_template.filter(|_| service.rollout.state == RolloutState::Paused);
        let (spec, image) =
            paused.and_then(|number| service.find_template(number)).unwrap_or((&service.spec.machine, service.image));
        self.check_eligibility(node, &service.tenant, purpose).is_ok()
            && self.find_mismatch(node, &spec.options.constraints).is_none()
            && self.architecture_mismatch(node, &service.tenant, spec, image).is_none()
    }

    /// Returns a function that checks whether the machines using `volume` could fail over to a given node.
    pub fn failover_checker<'a>(&'a self, volume: &'a VolumeRecord) -> impl Fn(NodeId) -> Result<(), Ineligible> + 'a {
        let group = self.users_of(volume).into_iter().next().map(|user| self.scheduling_group(user));
        let (cpu_millis, memory_bytes) = group.as_ref().map_or((0, 0), |group| group.total_resources(|_| true));
        move |node| {
            self.check_eligibility(node, &volume.tenant, Purpose::Failover)?;
            if group.as_ref().is_some_and(|group| self.find_group_mismatch(node, group.machines()).is_some()) {
                return Err(Ineligible::Constrained);
            }
            let capacity = self.nodes.get(&node).ok_or(Ineligible::Unknown)?.capacity;
            let fits = cpu_millis <= u64::from(capacity.cpu_millis) && memory_bytes <= capacity.memory_bytes;
            if fits { Ok(()) } else { Err(Ineligible::TooSmall) }
        }
    }

    /// Checks that a tenant's volume may move to a node.
    ///
    /// # Errors
    /// When the tenant's machines could not use the volume there.
    pub fn check_volume_node(&self, tenant: &Name, node: NodeId) -> Result<(), Refusal> {
        self.check_eligibility(node, tenant, Purpose::Primary).map_err(|reason| {
            let name = self.name_of(node);
            Refusal::new(Code::NoNode, reason!(IneligibleVolumeNode, tenant, name, reason.reason()))
                .field("node", name)
                .hint(reason!(OmitDestination))
        })
    }
}
