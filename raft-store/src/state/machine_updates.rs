//! Replaces a machine's spec, with the same checks as at creation.
//!
//! An update carries the whole spec, and states whether the machine must restart. The ledger cannot decide that,
//! because the changes that work without a restart depend on the node's version.
//!
//! An update also carries the revision that it is based on. Of two concurrent updates, one is rejected and must be
//! rebased.

use fabric::model::{Desired, MachineHistory, MachineOptions, MachineRecord, MachineSpec, Placement, Resources};
use fabric::{Code, MachineId, NodeCapacity, NodeId, Refusal, reason};

use super::index::reserved_nodes;
use super::placement::{unsettled_move, unsettled_move_error};
use super::routes::RouteChange;
use super::volumes::with_required_lease;
use super::{State, units};
use crate::command::{MachineUpdate, Outcome};

/// From this feature level on, a machine on a removed node can be pinned to another node.
const REPIN_LEVEL: u32 = 6;

impl State {
    pub(super) fn update_machine(
        &mut self,
        id: MachineId,
        update: &MachineUpdate,
        revision: u64,
    ) -> Result<Outcome, Refusal> {
        let machine = self.live_machine(id, Some(revision))?.clone();
        // Keep the history, which users cannot change. Only clear `failed_on`, so that the machine can retry nodes
        // where it failed to start, as after a restart.
        let lease_waiver = self.waiver_after_update(&machine, &update.spec)?;
        let history = MachineHistory { failed_on: Vec::new(), lease_waiver, ..machine.spec.options.history.clone() };
        let options = MachineOptions { history, ..update.spec.options.clone() };
        let spec = with_required_lease(MachineSpec { options, ..update.spec.clone() });
        fabric::model::check_spec(&spec)?;
        let spec = self.pin_secret_versions(&machine.tenant, &spec)?.into_owned();
        if spec.pinned != machine.spec.pinned {
            self.check_pin(&machine, spec.pinned)?;
        }
        self.check_quota(&machine.tenant, &spec.resources, Some(&machine.spec.resources))?;
        self.check_ingress_ports(Some(&machine.spec), &spec)?;
        self.check_ports(id, &machine.tenant, &spec)?;
        self.check_ingress_routes(RouteChange { tenant: &machine.tenant, name: &machine.name, spec: &spec })?;
        self.check_new_constraints(&machine, &spec)?;
        self.check_growth(&machine, &spec.resources)?;
        self.check_site_machine((&machine.tenant, &machine.name), &spec, machine.desired)?;
        self.check_volume_changes(&machine, &spec)?;
        let image = match spec.image == machine.spec.image && !update.pull {
            true => machine.image,
            false => self.runnable_image(&machine.tenant, &spec.image)?,
        };
        self.check_new_image(&machine, &spec, image)?;
        let assigned = self.reassign_addresses(&machine, &spec)?;
        if spec == machine.spec && image == machine.image {
            return Ok(Outcome::Done { revision: machine.revision });
        }
        // The disk is a writable layer on top of the old image. When the image changes, start a new placement epoch on
        // the same node to discard that layer.
        let disk_reset = machine.placement.filter(|_| image != machine.image && !update.keep_disk);
        if disk_reset.is_some_and(|placement| placement.active_move.is_some() || unsettled_move(&placement).is_some()) {
            return Err(unsettled_move_error(&machine));
        }
        if disk_reset.is_some() || spec.options.volumes != machine.spec.options.volumes {
            self.settle_started(id);
        }
        let interfaces = self.commit_addresses(assigned);
        self.create_missing_volumes(id, &machine.tenant, &spec);
        let owner = machine.placement.map(|placement| placement.node);
        let restarts = update.restart || image != machine.image;
        let restarts = machine.restarts + u64::from(restarts && machine.desired == Desired::Running);
        let revision = self.revision();
        let (failures, not_before_ms) = (0, 0);
        self.replace_machine(MachineRecord {
            spec,
            image,
            interfaces,
            restarts,
            failures,
            not_before_ms,
            revision,
            ..machine
        });
        owner.into_iter().for_each(|owner| self.move_primaries(id, owner));
        if let Some(placement) = disk_reset {
            self.change_owner(id, placement.node, placement.previous, true);
        }
        Ok(Outcome::Done { revision })
    }

    /// A scheduled machine can only be pinned to its current node. One without a node can be pinned to any.
    fn check_pin(&self, machine: &MachineRecord, pinned: Option<NodeId>) -> Result<(), Refusal> {
        let Some(node) = pinned else { return Ok(()) };
        let to = self.node_of(node)?.name.clone();
        let stays = |placement: Placement| placement.node == node && placement.active_move.is_none();
        let is_stranded = |placement: Placement| {
            self.settings.feature_level >= REPIN_LEVEL && !self.nodes.contains_key(&placement.node)
        };
        if machine.placement.is_none_or(|placement| stays(placement) || is_stranded(placement)) {
            return Ok(());
        }
        let name = &machine.name;
        Err(Refusal::new(Code::Placed, reason!(PinElsewhere, name, to)).field("node", &to).hint(reason!(
            MoveBeforePinning,
            name,
            to
        )))
    }

    /// Checks that increased guarantees fit on the machine's owner and, during a move, on the other node (invariant
    /// I4).
    fn check_growth(&self, machine: &MachineRecord, wanted: &Resources) -> Result<(), Refusal> {
        let (current, Some(placement)) = (&machine.spec.resources, &machine.placement) else { return Ok(()) };
        let more_cpu = u64::from(wanted.cpu_millis.saturating_sub(current.cpu_millis));
        let more_memory = wanted.memory_bytes.saturating_sub(current.memory_bytes);
        for node in reserved_nodes(placement).chain([placement.node]).filter(|node| self.nodes.contains_key(node)) {
            if more_cpu > 0 || more_memory > 0 {
                self.check_growth_in_pool(machine, node)?;
            }
            let free = self.free_capacity(node);
            let (field, more, left) = if more_memory > free.memory_bytes {
                ("memory", units::bytes(more_memory, true), units::bytes(free.memory_bytes, false))
            } else if more_cpu > u64::from(free.cpu_millis) {
                ("cpu", units::cores(more_cpu), units::cores(free.cpu_millis.into()))
            } else {
                continue;
            };
            let (name, owner, left) = (&machine.name, self.name_of(node), NodeCapacity::formatted(left));
            return Err(Refusal::new(Code::Capacity, reason!(NoCapacityToGrow, name, more, owner, left))
                .field(field, more)
                .hint(reason!(MoveToLargerNode, name)));
        }
        Ok(())
    }
}
