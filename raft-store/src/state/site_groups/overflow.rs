//! The replicas of a service that run at an overflow site.

use std::collections::BTreeSet;

use fabric::MachineId;
use fabric::model::{Desired, ServiceRecord};

use crate::command::TargetMode;
use crate::policies::sites::deployment_key;
use crate::state::State;

impl State {
    /// The unscheduled replicas of a service for which an overflow site runs a ready one.
    pub fn overflowed_machines(&self, service: &ServiceRecord) -> BTreeSet<MachineId> {
        let waits = |id: &MachineId| {
            self.machines.get(id).is_some_and(|it| it.desired == Desired::Running && it.placement.is_none())
        };
        let mut waiting: Vec<_> = service.members.iter().filter(|(id, _)| waits(id)).collect();
        if waiting.is_empty() {
            return BTreeSet::new();
        }
        let key = deployment_key(&service.tenant, "service", service.name.as_str());
        let targets = self.site_deployment(&key).into_iter().flat_map(|it| &it.value.targets);
        let ready =
            targets.filter(|it| it.mode == TargetMode::Overflow && it.error.is_none()).map(|it| it.replicas).max();
        waiting.sort_by_key(|(_, member)| (member.template, member.number));
        waiting.into_iter().take(ready.unwrap_or(0) as usize).map(|(id, _)| *id).collect()
    }
}
