//! Units: the projects, apps, and lone services and machines that are protected as a whole. They have no records of
//! their own, but follow from labels, mounts and volume claims.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use fabric::model::{Desired, MachineRecord, MachineSpec, Name, ServiceRecord, VolumeRecord};
use serde::{Deserialize, Serialize};

use crate::command::{DeploymentKey, DeploymentKind, PolicyKind};
use crate::state::State;

/// Marks the workloads of a drill's clone, which belong to no unit.
pub const DRILL_LABEL: &str = "drill";
const PROJECT_LABEL: &str = "project";
/// Distinguishes a project's workloads from others that a user gave [`PROJECT_LABEL`].
const COMPOSED_LABEL: &str = "aliases";
/// Marks a service that only forwards to another site.
pub const IMPORTED_LABEL: &str = "imported-from";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UnitKind {
    Project,
    App,
    Service,
    Machine,
}

impl UnitKind {
    pub const ALL: [UnitKind; 4] = [Self::Project, Self::App, Self::Service, Self::Machine];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Project => "project",
            Self::App => "app",
            Self::Service => "service",
            Self::Machine => "machine",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == text)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Unit {
    pub tenant: Name,
    pub kind: UnitKind,
    /// A `String`, because project names may contain underscores.
    pub name: String,
}

impl Unit {
    pub fn new(tenant: &Name, kind: UnitKind, name: &str) -> Self {
        Unit { tenant: tenant.clone(), kind, name: name.to_owned() }
    }

    /// The project or app of a workload with this spec.
    pub fn of_spec(tenant: &Name, spec: &MachineSpec) -> Option<Self> {
        let (kind, name) = classify(spec, (UnitKind::Service, "")).filter(|(kind, _)| *kind != UnitKind::Service)?;
        Some(Unit::new(tenant, kind, name))
    }

    /// Parses `KIND/NAME`.
    pub fn parse(tenant: &Name, text: &str) -> Option<Self> {
        let (kind, name) = text.split_once('/').filter(|(_, name)| !name.is_empty())?;
        Some(Unit::new(tenant, UnitKind::parse(kind)?, name))
    }
}

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind.as_str(), self.name)
    }
}

/// The records of a unit, each list sorted by name.
#[derive(Debug, Clone, Default)]
pub struct Members<'a> {
    pub services: Vec<&'a ServiceRecord>,
    /// Includes the replicas of services, but no machine that is being deleted.
    pub machines: Vec<&'a MachineRecord>,
    /// Includes external volumes and those that remain after `down`, but no snapshots. Units can share a volume.
    pub volumes: Vec<&'a VolumeRecord>,
}

impl Members<'_> {
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.machines.is_empty() && self.volumes.is_empty()
    }
}

/// The label of a machine that builds an image. Its volume is only a cache.
const BUILD_LABEL: &str = "build";

/// The kind and name of a unit within its tenant.
type UnitRef<'a> = (UnitKind, &'a str);

/// The unit of a workload with this spec. `alone` is its unit if it is not part of a project or app.
fn classify<'a>(spec: &'a MachineSpec, alone: UnitRef<'a>) -> Option<UnitRef<'a>> {
    let labels = &spec.labels;
    let is_builder = spec.options.builder && labels.contains_key(BUILD_LABEL);
    if labels.contains_key(DRILL_LABEL) || labels.contains_key(IMPORTED_LABEL) || spec.is_git_follower() || is_builder {
        return None;
    }
    let project = labels.get(PROJECT_LABEL).filter(|_| labels.contains_key(COMPOSED_LABEL));
    let project = project.map(|name| (UnitKind::Project, name.as_str()));
    Some(project.or(spec.app().map(|name| (UnitKind::App, name))).unwrap_or(alone))
}

fn classify_service(service: &ServiceRecord) -> Option<UnitRef<'_>> {
    classify(&service.spec.machine, (UnitKind::Service, service.name.as_str()))
}

/// Whether `text` can replace the `#` of a per-replica volume: a number or a short node id.
fn is_replica_suffix(text: &str) -> bool {
    let is_id = text.len() == 10 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id || (!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()))
}

/// The project whose service had this anonymous volume, `PROJECT-SERVICE-at-PATH-NUMBER`. The longest name wins.
fn anonymous_volume_owner<'a>(volume: &str, projects: &[&'a str]) -> Option<&'a str> {
    let (stem, _) = volume.rsplit_once('-').filter(|(_, suffix)| is_replica_suffix(suffix))?;
    let is_owner = |project: &&str| {
        let rest = stem.strip_prefix(project.replace('_', "-").as_str()).and_then(|rest| rest.strip_prefix('-'));
        rest.is_some_and(|rest| rest.contains("-at-"))
    };
    projects.iter().copied().filter(is_owner).max_by_key(|project| project.len())
}

impl State {
    /// A tenant's units, sorted. Includes those of which only a declaration or stored versions remain.
    pub fn units(&self, tenant: &Name) -> Vec<Unit> {
        self.units_with_members(tenant).into_keys().collect()
    }

    /// Like [`State::units`], and cheaper than calling [`State::unit_members`] for each.
    pub fn units_with_members(&self, tenant: &Name) -> BTreeMap<Unit, Members<'_>> {
        let gathered = self.gather_members(tenant, None).into_iter();
        let mut all: BTreeMap<_, _> = gathered.map(|((kind, name), it)| (Unit::new(tenant, kind, name), it)).collect();
        for project in self.deployed_projects(tenant) {
            all.entry(Unit::new(tenant, UnitKind::Project, project)).or_default();
        }
        let declared = self.policies_in(PolicyKind::Protection, Some(tenant));
        for unit in declared.into_iter().filter_map(|record| Unit::parse(tenant, &record.key.name)) {
            all.entry(unit).or_default();
        }
        all
    }

    /// Empty for an unknown unit.
    pub fn unit_members(&self, unit: &Unit) -> Members<'_> {
        self.gather_members(&unit.tenant, Some(unit)).into_values().next().unwrap_or_default()
    }

    pub fn unit_of_service(&self, service: &ServiceRecord) -> Option<Unit> {
        classify_service(service).map(|(kind, name)| Unit::new(&service.tenant, kind, name))
    }

    pub fn unit_of_machine(&self, machine: &MachineRecord) -> Option<Unit> {
        self.classify_machine(machine).map(|(kind, name)| Unit::new(&machine.tenant, kind, name))
    }

    /// The units whose machines mount a volume, and the projects that claim it.
    pub fn units_of_volume(&self, volume: &VolumeRecord) -> BTreeSet<Unit> {
        let users = self.users_of(volume).into_iter().filter_map(|machine| self.unit_of_machine(machine));
        let projects = self.claimants(volume).map(|project| Unit::new(&volume.tenant, UnitKind::Project, project));
        users.chain(projects).collect()
    }

    fn claimants(&self, volume: &VolumeRecord) -> impl Iterator<Item = &str> + use<'_> {
        self.volume_origins.get(&volume.id).into_iter().flat_map(|origin| origin.claims.keys().map(String::as_str))
    }

    fn deployed_projects(&self, tenant: &Name) -> Vec<&str> {
        let first = DeploymentKey { tenant: tenant.clone(), kind: DeploymentKind::Project, name: String::new() };
        let all = self.deployments.range(first..).map(|(_, record)| record);
        let own = all.take_while(|it| it.key.tenant == *tenant && it.key.kind == DeploymentKind::Project);
        own.filter(|it| !it.versions.is_empty()).map(|it| it.key.name.as_str()).collect()
    }

    fn classify_machine<'a>(&'a self, machine: &'a MachineRecord) -> Option<UnitRef<'a>> {
        if machine.desired == Desired::Deleted {
            return None;
        }
        if let Some(service) = self.service_of(machine.id) {
            return classify_service(service);
        }
        let unit = classify(&machine.spec, (UnitKind::Machine, machine.name.as_str()))?;
        (unit.0 != UnitKind::Machine || !self.is_project_helper(machine)).then_some(unit)
    }

    /// Whether a machine only copies files or runs a one-off command for a project, and has no data of its own.
    fn is_project_helper(&self, machine: &MachineRecord) -> bool {
        let Some(project) = machine.spec.labels.get(PROJECT_LABEL) else { return false };
        let key =
            DeploymentKey { tenant: machine.tenant.clone(), kind: DeploymentKind::Project, name: project.clone() };
        self.deployments.contains_key(&key)
            && self.mounts_of(machine).all(|(_, volume)| self.claimants(volume).any(|it| it == project.as_str()))
    }

    /// The volumes that a spec mounts, including those of replicas that do not exist now.
    fn mounted_volumes<'a>(&'a self, tenant: &Name, spec: &MachineSpec) -> Vec<&'a VolumeRecord> {
        let mut volumes = Vec::new();
        for mount in spec.options.mounts() {
            let Some((first, last)) = mount.source.split_once('#') else {
                volumes.extend(mount.volume().and_then(|name| self.volume_by_name(tenant, &name)));
                continue;
            };
            let is_match = |volume: &&VolumeRecord| {
                let suffix = volume.name.as_str().strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
                suffix.is_some_and(is_replica_suffix) && self.users_of(volume).is_empty()
            };
            let candidates = self.volumes_after(tenant, first).take_while(|it| it.name.as_str().starts_with(first));
            volumes.extend(candidates.filter(is_match).filter_map(|it| self.volumes.get(&it.id)));
        }
        volumes
    }

    /// The members of all units of a tenant, or of `only` one.
    fn gather_members<'a>(&'a self, tenant: &Name, only: Option<&Unit>) -> BTreeMap<UnitRef<'a>, Members<'a>> {
        let is_wanted = |unit: &UnitRef<'_>| only.is_none_or(|only| only.kind == unit.0 && only.name == unit.1);
        let mut all: BTreeMap<UnitRef<'a>, Members<'a>> = BTreeMap::new();
        for service in self.services_of(tenant) {
            let Some(unit) = classify_service(service).filter(is_wanted) else { continue };
            let members = all.entry(unit).or_default();
            members.services.push(service);
            members.volumes.extend(self.mounted_volumes(tenant, &service.spec.machine));
        }
        for machine in self.machines_of(tenant) {
            let Some(unit) = self.classify_machine(machine).filter(is_wanted) else { continue };
            let members = all.entry(unit).or_default();
            members.machines.push(machine);
            members.volumes.extend(self.mounts_of(machine).map(|(_, volume)| volume));
        }
        if only.is_none_or(|only| only.kind == UnitKind::Project) {
            let projects = self.deployed_projects(tenant);
            for volume in self.volumes_of(tenant).filter(|volume| volume.snapshot_of.is_none()) {
                let mut owners: Vec<&str> = self.claimants(volume).collect();
                if owners.is_empty() && self.users_of(volume).iter().all(|user| user.desired == Desired::Deleted) {
                    owners.extend(anonymous_volume_owner(volume.name.as_str(), &projects));
                }
                for unit in owners.into_iter().map(|name| (UnitKind::Project, name)).filter(is_wanted) {
                    all.entry(unit).or_default().volumes.push(volume);
                }
            }
        }
        for members in all.values_mut() {
            members.volumes.retain(|volume| volume.snapshot_of.is_none());
            members.volumes.sort_by(|a, b| a.name.cmp(&b.name));
            members.volumes.dedup_by_key(|volume| volume.id);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_volumes_belong_to_the_project_with_the_longest_name() {
        let owner = |volume: &str| anonymous_volume_owner(volume, &["shop", "shop_eu"]);
        assert_eq!(owner("shop-redis-at-data-1"), Some("shop"));
        assert_eq!(owner("shop-eu-redis-at-data-0123456789"), Some("shop_eu"));
        assert_eq!(owner("shop-eu-at-data-1"), Some("shop"));
        for other in ["shop-data-1", "shop-redis-at-data-1-copy", "shopping-redis-at-data-1"] {
            assert_eq!(owner(other), None, "{other}");
        }
    }

    #[test]
    fn units_round_trip_as_text() {
        let tenant: Name = "acme".parse().unwrap();
        assert_eq!(Unit::parse(&tenant, "project/my_shop").unwrap().to_string(), "project/my_shop");
        for text in ["shop", "project/", "volume/data"] {
            assert_eq!(Unit::parse(&tenant, text), None, "{text}");
        }
    }
}
