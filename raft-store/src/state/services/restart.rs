//! Restarts a service's machines in place, so that they keep their disks.
//!
//! The restart is a rollout like an update, with the same monitoring and rollback. Its machines become outdated, and are
//! listed in `restarting`. The controller makes a listed machine current by restarting it. A template that differs in
//! more than secrets empties the list, and the machines are then replaced.

use std::collections::BTreeSet;

use fabric::model::{Desired, MachineRecord, ServiceRecord};
use fabric::{MachineId, Refusal};

use super::lifecycle::check_not_stopped;
use super::{ServiceKey, State};

/// Starts or ends the drain of a machine that is being restarted.
pub(super) fn set_withdrawn(service: &mut ServiceRecord, machine: MachineId, since_ms: Option<u64>) {
    if service.options.restarting.contains(&machine)
        && let Some(member) = service.members.get_mut(&machine)
    {
        member.drain_start_ms = since_ms;
    }
}

impl State {
    /// Machines that an unfinished update has yet to replace are still replaced.
    pub(super) fn with_restart_in_place(
        &self,
        service: &ServiceRecord,
        update_secrets: bool,
    ) -> Result<ServiceRecord, Refusal> {
        let mut restarting = BTreeSet::new();
        for (id, member) in &service.members {
            let is_current = member.template == service.template || service.awaits_restart(*id);
            if is_current && !service.is_leaving(*id) {
                restarting.insert(*id);
            }
        }
        let mut changed = self.with_restart(service, update_secrets)?;
        changed.options.restarting = restarting;
        Ok(changed)
    }

    /// Starts a new run of a machine that awaits its restart, with the secrets of the current template.
    pub(super) fn restart_member(&mut self, key: &ServiceKey, id: MachineId) -> Result<(), Refusal> {
        let Some(service) = self.services.get(key).filter(|service| service.awaits_restart(id)) else { return Ok(()) };
        check_not_stopped(service)?;
        let secrets = service.spec.machine.options.secrets.clone();
        let machine = self.live_machine(id, None)?;
        let finished_run = machine.restarts;
        if machine.spec.options.secrets != secrets {
            let mut updated = MachineRecord { revision: self.revision(), ..machine.clone() };
            updated.spec.options.secrets = secrets;
            self.replace_machine(updated);
        }
        self.set_desired(id, Desired::Running, Some(finished_run), None)?;
        let now_ms = self.now_ms();
        if let Some(service) = self.services.get_mut(key)
            && let Some(member) = service.members.get_mut(&id)
        {
            member.template = service.template;
            // The machine is not new, so its readiness deadline counts from here.
            service.rollout.since_ms = now_ms;
        }
        Ok(())
    }
}
