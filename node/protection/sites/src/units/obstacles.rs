//! Finds the workloads of a unit that cannot have a standby. Pure.

use fabric::Code;
use fabric::model::{MachineSpec, Name, ServiceSpec, VolumeRecord};
use raft_store::command::SiteUnit;
use raft_store::policies::units::Unit;
use raft_store::state::State;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;

use super::definition::workload_specs;

/// Further names are only counted.
const LISTED_MAX: usize = 5;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Obstacle {
    pub workload: Name,
    cause: String,
}

/// `service` is `None` for a lone machine. `is_shared` tells whether a workload other than a job mounts a volume.
fn cause(
    spec: &MachineSpec,
    service: Option<&ServiceSpec>,
    volumes: &[&VolumeRecord],
    is_shared: impl Fn(&str) -> bool,
) -> Option<String> {
    if let Some(volume) = volumes.iter().find(|volume| volume.options.outside.is_some()) {
        return Some(format!("volume {} is a host directory or NFS export", volume.name));
    }
    if let Some(volume) = volumes.iter().find(|volume| volume.snapshot_of.is_some()) {
        return Some(format!("volume {} is a snapshot", volume.name));
    }
    match service {
        Some(service) if service.job.is_some() => {
            let own = spec.options.mounts().find(|mount| !is_shared(&mount.source))?;
            Some(format!("only a job mounts volume {}", own.source))
        }
        Some(_) if spec.options.volumes.is_empty() => None,
        Some(service) if !State::can_be_grouped(service) => {
            Some("it has volumes, and autoscales or runs on several nodes".to_owned())
        }
        _ => spec.pinned.map(|_| "it is pinned to a node".to_owned()),
    }
}

pub(super) fn obstacles(state: &State, unit: &Unit) -> Vec<Obstacle> {
    let (tenant, workloads) = (&unit.tenant, workload_specs(state, unit));
    let service = |name: &Name| state.service(tenant, name).map(|service| &service.spec);
    let is_shared = |source: &str| {
        let is_copied = source.parse::<Name>().ok().and_then(|name| state.volume_by_name(tenant, &name));
        let mut others = workloads.iter().filter(|(name, _)| service(name).is_none_or(|it| it.job.is_none()));
        is_copied.is_some_and(|volume| volume.options.site.is_some())
            || others.any(|(_, spec)| spec.options.mounts().any(|mount| mount.source == source))
    };
    let mut found = Vec::new();
    for (name, spec) in workloads.iter().filter(|(name, _)| state.site_group_containing(tenant, name).is_none()) {
        let mounted = spec.options.mounts().filter_map(|mount| state.volume_by_name(tenant, &mount.volume()?));
        let cause = cause(spec, service(name), &mounted.collect::<Vec<_>>(), is_shared);
        found.extend(cause.map(|cause| Obstacle { workload: (*name).clone(), cause }));
    }
    found
}

/// `None` if there are no obstacles.
pub(super) fn summary(obstacles: &[Obstacle]) -> Option<String> {
    let (first, others) = obstacles.split_first()?;
    let names: Vec<&str> = obstacles.iter().take(LISTED_MAX).map(|it| it.workload.as_str()).collect();
    let more = Some(obstacles.len() - names.len()).filter(|count| *count > 0).map(|count| format!(" and {count} more"));
    let subject = if others.is_empty() { String::new() } else { format!("{}: ", first.workload) };
    Some(format!(
        "{}{} cannot have a standby, and would be missing after a forced promotion ({subject}{})",
        names.join(", "),
        more.unwrap_or_default(),
        first.cause
    ))
}

pub(super) fn check_size(unit: &Unit, workload_count: usize) -> Result<()> {
    if workload_count <= SiteUnit::WORKLOADS_MAX {
        return Ok(());
    }
    let limit = SiteUnit::WORKLOADS_MAX;
    Err(Failure::new(Code::Limit, format!("{unit} has {workload_count} services, and a standby can have {limit}"))
        .hint("split it into several projects"))
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;
    use raft_store::policies::units::UnitKind;

    use super::*;

    #[test]
    fn a_pinned_machine_cannot_have_a_standby() {
        let mut spec = MachineSpec::new("image".parse().unwrap());
        assert_eq!(cause(&spec, None, &[], |_| false), None);
        spec.pinned = Some(NodeId::default());
        assert_eq!(cause(&spec, None, &[], |_| false).unwrap(), "it is pinned to a node");
    }

    #[test]
    fn the_summary_names_the_workloads_and_the_first_cause() {
        let obstacle = |number: u32| Obstacle { workload: format!("s{number}").parse().unwrap(), cause: "why".into() };
        let text = |count: u32| summary(&(0..count).map(obstacle).collect::<Vec<_>>());
        assert_eq!(text(0), None);
        assert_eq!(text(1).unwrap(), "s0 cannot have a standby, and would be missing after a forced promotion (why)");
        let long = text(7).unwrap();
        assert!(long.starts_with("s0, s1, s2, s3, s4 and 2 more cannot") && long.ends_with("(s0: why)"));
    }

    #[test]
    fn a_unit_above_the_limit_is_refused() {
        let unit = Unit::new(&"acme".parse().unwrap(), UnitKind::Project, "shop");
        assert!(check_size(&unit, SiteUnit::WORKLOADS_MAX).is_ok());
        assert_eq!(check_size(&unit, SiteUnit::WORKLOADS_MAX + 1).unwrap_err().refusal.code, Code::Limit);
    }
}
