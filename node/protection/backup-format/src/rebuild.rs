//! Plans the rebuild of a whole cluster on one host, from a cluster backup and volume backups. Does no I/O.

mod content;
#[cfg(test)]
pub(crate) mod tests;
mod units;
mod volumes;

use std::collections::BTreeSet;
use std::fmt;

use fabric::model::{Capacity, Desired, ImageRecord, Name, OnLoss};
use fabric::{Digest, human};
use raft_store::state::State;

pub use self::content::UnitContent;
pub use self::units::{Takeover, UnitRestore};
pub use self::volumes::{Condition, StoredVolume, VolumeRestore};
use crate::Backup;
use crate::omissions::lost_images;

/// A node stores an image twice: as chunks, and unpacked.
const IMAGE_COPIES: u64 = 2;

/// A tenant's resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resource {
    pub tenant: String,
    pub name: String,
}

impl Resource {
    fn new(tenant: &Name, name: &Name) -> Self {
        Resource { tenant: tenant.to_string(), name: name.to_string() }
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.tenant, self.name)
    }
}

/// Data that a rebuild does not bring back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Gap {
    /// Neither the backup nor a registry has the files.
    Image { name: String, digest: Digest },
    /// The cluster backup lacks key-value data or bills.
    Stores { problem: String },
    /// `target` is that of the volume's schedule.
    NoBackup { volume: Resource, target: Option<String> },
    /// Blocks are missing from a backup that would have been chosen.
    Incomplete { volume: Resource, made_ms: u64 },
    /// Restored data would overwrite the standby, which is usually newer.
    Standby { volume: Resource, standby: String, site: String },
    /// A whole unit has a standby, whose definition and key-value data a resumed link would replace with older ones.
    /// `volumes` are not restored.
    UnitStandby { unit: Resource, site: String, volumes: Vec<Resource> },
    /// The volume was created or first used after the cluster backup.
    Newer { volume: Resource, folder: String },
}

impl Gap {
    /// Whether the operator must accept the gap before the rebuild starts. Other gaps can be closed afterwards.
    pub fn is_loss(&self) -> bool {
        !matches!(self, Gap::Standby { .. } | Gap::UnitStandby { .. } | Gap::Newer { .. })
    }

    pub fn kind(&self) -> &'static str {
        match self {
            Gap::Image { .. } => "image",
            Gap::Stores { .. } => "stores",
            Gap::Incomplete { .. } => "backup",
            Gap::UnitStandby { .. } => "unit",
            Gap::NoBackup { .. } | Gap::Standby { .. } | Gap::Newer { .. } => "volume",
        }
    }

    pub fn name(&self) -> String {
        match self {
            Gap::Image { name, .. } => name.clone(),
            Gap::Stores { .. } => "env.KV".to_owned(),
            Gap::UnitStandby { unit, .. } => unit.to_string(),
            Gap::NoBackup { volume, .. }
            | Gap::Incomplete { volume, .. }
            | Gap::Standby { volume, .. }
            | Gap::Newer { volume, .. } => volume.to_string(),
        }
    }

    /// The cause, and the command that closes the gap if there is one.
    pub fn describe(&self, now_ms: u64) -> String {
        match self {
            Gap::Image { .. } => "its files are not in the backup; build, deploy or import it again".to_owned(),
            Gap::Stores { problem } => problem.clone(),
            Gap::NoBackup { target: None, .. } => "no complete backup with this key".to_owned(),
            Gap::NoBackup { target: Some(target), .. } => {
                format!("no complete backup with this key; if {target} has one, add --volumes-from {target}")
            }
            Gap::Incomplete { made_ms, .. } => {
                format!("the backup created {} lacks data and is skipped", human::age(now_ms, *made_ms))
            }
            Gap::Standby { volume, standby, site } => format!(
                "its standby is probably newer than any backup; promote it: smartnode site resume {site} && \
                 smartnode standby promote {standby} --force --site {site} --tenant {}; if {site} is lost too, add \
                 --ignore-standbys",
                volume.tenant
            ),
            Gap::UnitStandby { unit, site, .. } => format!(
                "its standby is probably newer than any backup; before you resume the link, run at site {site}: \
                 smartnode protect promote {} --force --tenant {}; if {site} is lost too, add --ignore-standbys",
                unit.name, unit.tenant
            ),
            Gap::Newer { volume, folder } => format!(
                "newer than the cluster backup; restore it: smartnode volume restore {} --volume {folder} \
                 --tenant {} --from TARGET",
                volume.name, volume.tenant
            ),
        }
    }
}

/// An image in use whose files must come from its registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImagePull {
    pub image: Resource,
    pub reference: String,
    /// The content that the machines ran.
    pub digest: Digest,
}

/// The disk of a machine that waits for its node, and would never start otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostDisk {
    pub machine: Resource,
    /// The placement epoch on the lost node. A disk of a later epoch is not lost.
    pub epoch: u64,
}

/// How a rebuild treats data that has a standby at another site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standbys {
    /// The data is not restored, since the standby is usually newer.
    Prefer,
    /// The other site is lost too.
    Ignore,
}

/// The resources that the rebuilt cluster needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Demand {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    pub tenants: Vec<String>,
    /// Volumes of one placement group are adjacent.
    pub volumes: Vec<VolumeRestore>,
    pub units: Vec<UnitRestore>,
    pub takeovers: Vec<Takeover>,
    pub pulls: Vec<ImagePull>,
    pub pinned_services: Vec<Resource>,
    /// Without the machines of services, which follow their template.
    pub pinned_machines: Vec<Resource>,
    pub lost_disks: Vec<LostDisk>,
    /// The machines that were meant to run.
    pub running: BTreeSet<Resource>,
    pub gaps: Vec<Gap>,
    pub warnings: Vec<String>,
    pub demand: Demand,
}

impl Plan {
    /// Chooses among the `stored` backups of volumes and units that are not newer than `until_ms`.
    pub fn new(backup: &Backup, stored: &[StoredVolume], until_ms: u64) -> Self {
        Self::with_standbys(backup, stored, until_ms, Standbys::Prefer)
    }

    pub fn with_standbys(backup: &Backup, stored: &[StoredVolume], until_ms: u64, standbys: Standbys) -> Self {
        let state = &backup.state;
        let tenants = state.tenants.keys().map(ToString::to_string).collect();
        let mut plan = Plan { tenants, ..Plan::default() };
        plan.gaps.extend(backup.stores_problem.clone().map(|problem| Gap::Stores { problem }));
        plan.add_images(state, &backup.images);
        if standbys == Standbys::Ignore {
            plan.add_takeovers(state);
        }
        plan.add_volumes(backup, stored, until_ms, standbys);
        plan.add_machines(state);
        plan
    }

    /// The positions of all chosen volume backups among the stored ones.
    pub fn chosen_backups(&self) -> BTreeSet<usize> {
        let parts = self.units.iter().flat_map(|unit| &unit.volumes);
        self.volumes.iter().chain(parts).map(|restore| restore.stored).collect()
    }

    fn add_images(&mut self, state: &State, included: &BTreeSet<Digest>) {
        let lost = lost_images(state, included);
        let mut stored: Vec<&ImageRecord> = state.images.values().filter(|it| included.contains(&it.digest)).collect();
        for tenant in state.images.values().map(|image| &image.tenant).collect::<BTreeSet<_>>() {
            let in_use = state.images_in_use(tenant);
            for image in state.images_of(tenant).filter(|it| it.source.pulled && in_use.contains(&it.name)) {
                if !included.contains(&image.digest) && !image.source.reference.is_empty() {
                    let (name, reference) = (Resource::new(tenant, &image.name), image.source.reference.clone());
                    self.pulls.push(ImagePull { image: name, reference, digest: image.digest });
                    stored.push(image);
                }
            }
        }
        self.demand.disk_bytes += state.image_bytes(stored.into_iter()).saturating_mul(IMAGE_COPIES);
        self.gaps.extend(lost.into_iter().map(|image| Gap::Image { name: image.name, digest: image.digest }));
    }

    fn add_machines(&mut self, state: &State) {
        let mut replicas = BTreeSet::new();
        for service in state.services.values() {
            replicas.extend(service.members.keys().copied());
            if service.spec.machine.pinned.is_some() {
                self.pinned_services.push(Resource::new(&service.tenant, &service.name));
            }
        }
        let mut machines: Vec<_> = state.machines.values().filter(|it| it.desired != Desired::Deleted).collect();
        machines.sort_by(|a, b| (&a.tenant, &a.name).cmp(&(&b.tenant, &b.name)));
        // A service with one machine per node needs only one on a single host.
        let mut per_node_services = BTreeSet::new();
        for machine in machines {
            let (name, spec) = (Resource::new(&machine.tenant, &machine.name), &machine.spec);
            let is_replica = replicas.contains(&machine.id);
            if spec.pinned.is_some() && !is_replica {
                self.pinned_machines.push(name.clone());
            }
            let waits = spec.options.on_loss == OnLoss::Wait && spec.options.root_disk().is_none();
            if let Some(placement) = machine.placement.filter(|_| waits) {
                self.lost_disks.push(LostDisk { machine: name.clone(), epoch: placement.epoch });
            }
            let service = spec.service().filter(|_| is_replica && spec.pinned.is_some());
            let service = service.map(|it| Resource { tenant: machine.tenant.to_string(), name: it.to_owned() });
            let is_surplus =
                service.is_some_and(|it| !self.pinned_services.contains(&it) && !per_node_services.insert(it));
            if machine.desired == Desired::Running && !is_surplus && !spec.is_git_follower() {
                self.running.insert(name);
                self.demand.cpu_millis += u64::from(spec.resources.cpu_millis);
                self.demand.memory_bytes = self.demand.memory_bytes.saturating_add(spec.resources.memory_bytes);
            }
        }
    }

    /// Describes each resource of which `host` has too little. Its `disk_bytes` is the free space.
    pub fn shortages(&self, host: Capacity) -> Vec<String> {
        let Demand { cpu_millis, memory_bytes, disk_bytes } = self.demand;
        let shortage = |what: &str, needed: u64, available: u64, format: fn(u64) -> String| {
            (needed > available)
                .then(|| format!("not enough {what}: {} needed, {} available", format(needed), format(available)))
        };
        let shortages = [
            shortage("CPU", cpu_millis, host.cpu_millis.into(), human::cpu),
            shortage("memory", memory_bytes, host.memory_bytes, human::bytes),
            shortage("disk space", disk_bytes, host.disk_bytes, human::bytes),
        ];
        shortages.into_iter().flatten().collect()
    }
}
