//! Sums a service's autoscaling metric over its machines. Pure.

use std::collections::BTreeMap;

use fabric::MachineId;
use fabric::model::{Desired, MachineRecord, MachineStatus, Metric, MetricUnavailable, ServiceRecord};

use super::scaling::LoadSample;

/// A service's metric, added up over its machines.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct MetricTotal {
    /// Sum over the machines that report it, in thousandths.
    pub sum: u64,
    /// Number of machines that report it.
    pub machines: u64,
    /// Machines whose value is unknown, and why.
    pub unknown: Vec<String>,
}

impl MetricTotal {
    /// Sums the values that owners report. Draining machines are skipped because they finish their own work, and
    /// unplaced machines because they have no work.
    pub(crate) fn from_statuses<'a>(
        service: &ServiceRecord,
        machines: impl Iterator<Item = &'a MachineRecord>,
        statuses: &BTreeMap<MachineId, MachineStatus>,
    ) -> Self {
        let is_counted = |machine: &&MachineRecord| {
            let stays = service.members.get(&machine.id).is_some_and(|member| member.drain_start_ms.is_none());
            stays && machine.desired == Desired::Running && machine.placement.is_some()
        };
        let mut total = MetricTotal::default();
        for machine in machines.filter(is_counted) {
            let reason = match statuses.get(&machine.id).map(|status| &status.details.metric) {
                Some(Some(Ok(value))) => {
                    (total.sum, total.machines) = (total.sum.saturating_add(*value), total.machines + 1);
                    continue;
                }
                Some(Some(Err(MetricUnavailable(reason)))) => reason.as_str(),
                Some(None) | None => "metric not reported by the node",
            };
            total.unknown.push(format!("{}: {reason}", machine.name));
        }
        total
    }

    /// The metric as an input for the autoscaler.
    pub(crate) fn load_sample(&self, metric: &Metric) -> LoadSample {
        LoadSample { total: self.sum, target: metric.target_millis, is_partial: !self.unknown.is_empty() }
    }
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;
    use fabric::model::{MachineState, ServiceMember, ServiceSpec};
    use smartnode_cluster::fixtures;

    use super::*;

    #[test]
    fn sums_active_machines_and_lists_missing_values() {
        let mut service = fixtures::service(ServiceSpec::new(fixtures::machine(1, None).spec));
        let placed = fixtures::placement_on(NodeId([1; 32]), 1);
        let machines = [1, 2, 3, 4, 5].map(|n| fixtures::machine(n, (n != 5).then_some(placed)));
        for machine in &machines {
            let leaving_ms = (machine.id == machines[3].id).then_some(1);
            let member =
                ServiceMember { number: 1, template: 1, node: None, run_number: 0, drain_start_ms: leaving_ms };
            service.members.insert(machine.id, member);
        }
        let status = |n: usize, metric| {
            let mut status = fixtures::status(machines[n].id, MachineState::Running);
            status.details.metric = Some(metric);
            (status.id, status)
        };
        let statuses = [
            status(0, Ok(5_000)),
            status(1, Err(MetricUnavailable("metric queue_length not found".into()))),
            status(3, Ok(9_000)),
        ];
        let total = MetricTotal::from_statuses(&service, machines.iter(), &statuses.into());
        let unknown =
            ["m2: metric queue_length not found", "m3: metric not reported by the node"].map(str::to_owned).to_vec();
        assert_eq!(total, MetricTotal { sum: 5_000, machines: 1, unknown });
    }
}
