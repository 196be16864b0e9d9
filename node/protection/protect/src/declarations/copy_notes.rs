//! Explains why a unit's volumes do not get the declared number of copies yet.

use fabric::Code;
use raft_store::command::MaintenanceCommand;
use raft_store::policies::units::Unit;
use raft_store::state::State;

use super::copies::count_holders;
use crate::handle::Protect;

/// Names a volume for which too few nodes can store the copies that a declaration asks for.
pub(super) fn shortage_note(state: &State, unit: &Unit, copies: u32) -> Option<String> {
    let volumes = state.unit_members(unit).volumes.into_iter().filter(|it| it.options.outside.is_none());
    let mut lacking = volumes.filter(|it| it.desired_copies < copies);
    let volume = lacking.find(|it| count_holders(state, it, &|_| true, copies).ready < copies)?;
    Some(format!("too few nodes can store the copies of volume {}; it gets them when that changes", volume.name))
}

/// Names the quota that prevents the copies that a declaration asks for.
pub(super) fn quota_note(protect: &Protect, unit: &Unit, copies: u32) -> Option<String> {
    let requests = &protect.parts.requests;
    let tenant = &unit.tenant;
    let actor = requests.actor(&protect.controller_caller(tenant)).ok()?;
    let name = protect.read(|state| {
        let lacking = state.unit_members(unit).volumes.into_iter().filter(|it| it.desired_copies < copies);
        lacking.max_by_key(|it| it.size_bytes).map(|it| it.name.clone())
    })?;
    let command = MaintenanceCommand::ManageCopies {
        tenant: tenant.clone(),
        name: name.clone(),
        copies,
        expected_revision: None,
    };
    let refusal = requests.dry_run_command(actor, command.into()).err()?.refusal;
    if refusal.code != Code::Quota {
        return None;
    }
    Some(format!("volume {name} gets its copies once the quota allows: {}", refusal.message))
}
