//! What each site of a deployment should have. Pure.

use fabric::model::{Desired, Name, ServiceRecord};
use fabric::{Code, Digest};
use raft_store::command::{DeploymentKey, DeploymentKind, PolicyKey, SiteDeployment, SiteTarget, TargetMode};
use raft_store::state::State;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{APP_LABEL, SiteDeploymentKind};
use smartnode_project::PROJECT_LABEL;

/// In a restored cluster, this many leading bytes of a version id identify the backup lineage.
const LINEAGE_BYTES: usize = 8;

/// A deployment as the ledger has it at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Deployment {
    pub key: PolicyKey,
    pub tenant: Name,
    pub kind: SiteDeploymentKind,
    pub name: String,
    pub record: SiteDeployment,
    pub revision: u64,
}

/// What one site should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Version {
    pub id: Digest,
    /// In the order of their creation, which follows their dependencies. Empty if the site should have nothing.
    pub services: Vec<Name>,
    /// Overrides the replica count at an overflow site.
    pub replicas: Option<u32>,
    /// The ports of an export; empty if the site should have nothing.
    pub ports: Vec<u16>,
    /// Whether jobs are stopped at the site. With a shared store, each run of an app's schedule must happen once.
    pub has_spare_jobs: bool,
    /// False until the version has worked at this site.
    pub is_proven: bool,
    /// The target came from a backup, so the site may have newer services. Nothing is sent until a request names it.
    pub is_held: bool,
}

impl Version {
    pub(crate) fn is_empty(&self) -> bool {
        self.services.is_empty() && self.ports.is_empty()
    }
}

/// The id that a restored cluster records for a target before it sends a version. `None` in any other cluster.
pub(crate) fn lineage_id(state: &State, mode: TargetMode) -> Option<Digest> {
    let lineage = state.backup_lineage().filter(|_| matches!(mode, TargetMode::Copy | TargetMode::Overflow))?;
    Some(Digest::of(lineage.as_bytes()))
}

pub(crate) fn is_from_backup(state: &State, target: &SiteTarget) -> bool {
    let Some(lineage) = lineage_id(state, target.mode) else { return false };
    target.version.is_none_or(|id| id.0[..LINEAGE_BYTES] != lineage.0[..LINEAGE_BYTES])
}

fn has_worked(service: &ServiceRecord) -> bool {
    let runs_nothing = service.spec.job.is_some() || service.options.stopped || service.replicas() == 0;
    runs_nothing || service.last_good_template == Some(service.template)
}

/// Replicas for which the scheduler has found no node.
fn unplaced_replicas(state: &State, service: &ServiceRecord) -> u32 {
    let machines = service.members.keys().filter_map(|id| state.machines.get(id));
    machines.filter(|it| it.desired == Desired::Running && it.placement.is_none() && it.wait_reason.is_some()).count()
        as u32
}

impl Deployment {
    pub(crate) fn read(state: &State, key: &PolicyKey) -> Option<Self> {
        let (record, (kind, name)) = (state.site_deployment(key), key.name.split_once('/')?);
        Some(Deployment {
            key: key.clone(),
            tenant: key.tenant.clone()?,
            kind: SiteDeploymentKind::parse(kind)?,
            name: name.to_owned(),
            record: record.map(|record| record.value.clone()).unwrap_or_default(),
            revision: record.map_or(0, |record| record.revision),
        })
    }

    /// The label that the services of a project or app have.
    pub(crate) fn label(&self) -> Option<&'static str> {
        match self.kind {
            SiteDeploymentKind::Project => Some(PROJECT_LABEL),
            SiteDeploymentKind::App => Some(APP_LABEL),
            SiteDeploymentKind::Service | SiteDeploymentKind::Export => None,
        }
    }

    pub(crate) fn services<'a>(&self, state: &'a State) -> Vec<&'a ServiceRecord> {
        let mut services: Vec<&ServiceRecord> = match self.label() {
            Some(label) => state
                .services_of(&self.tenant)
                .filter(|it| it.spec.machine.labels.get(label) == Some(&self.name))
                .filter(|it| match self.kind {
                    SiteDeploymentKind::App => smartnode_api_types::types::is_app_command(&it.spec.machine.command),
                    _ => it.spec.machine.labels.contains_key(smartnode_project::COMPOSED_LABEL),
                })
                .collect(),
            None => self.name.parse().ok().and_then(|name| state.service(&self.tenant, &name)).into_iter().collect(),
        };
        services.sort_by_key(|service| service.created_ms);
        services
    }

    /// Whether `up`, `down` or an app's operation is still changing the services.
    fn is_changing(&self, state: &State) -> bool {
        let kind = if self.kind == SiteDeploymentKind::App { DeploymentKind::App } else { DeploymentKind::Project };
        let key = DeploymentKey { tenant: self.tenant.clone(), kind, name: self.name.clone() };
        self.label().is_some() && state.deployments.get(&key).is_some_and(|record| record.running().is_some())
    }

    pub(crate) fn exists(&self, state: &State) -> bool {
        let is_machine = || self.name.parse().is_ok_and(|name| state.machine_by_name(&self.tenant, &name).is_some());
        !self.services(state).is_empty()
            || self.is_changing(state)
            || (self.kind == SiteDeploymentKind::Export && is_machine())
    }

    pub(crate) fn version(&self, state: &State, target: &SiteTarget) -> Version {
        let is_sent = matches!(target.mode, TargetMode::Copy | TargetMode::Overflow);
        let services = if is_sent { self.services(state) } else { Vec::new() };
        let has_spare_jobs = self.record.shares_kv && services.iter().any(|service| service.spec.job.is_some());
        let replicas =
            (target.mode == TargetMode::Overflow).then(|| services.iter().map(|it| unplaced_replicas(state, it)).sum());
        let ports = if target.mode == TargetMode::Export && self.exists(state) {
            self.record.ports.clone()
        } else {
            Vec::new()
        };
        let mut text = format!("{replicas:?}{ports:?}{}", if has_spare_jobs { "spare" } else { "" });
        for service in &services {
            text.push_str(&format!("{}{:?}{}{}", service.name, service.spec, service.image, service.options.stopped));
            text.extend(state.variant_digests(&service.tenant, service.image).iter().skip(1).map(Digest::to_string));
            text.extend(state.site_logins(&service.tenant, &service.spec.machine.options.domains));
        }
        let mut id = Digest::of(text.as_bytes());
        if let Some(lineage) = lineage_id(state, target.mode) {
            id.0[..LINEAGE_BYTES].copy_from_slice(&lineage.0[..LINEAGE_BYTES]);
        }
        Version {
            id,
            has_spare_jobs,
            is_held: !services.is_empty() && is_from_backup(state, target),
            is_proven: target.mode != TargetMode::Copy
                || (!self.is_changing(state) && services.iter().all(|it| has_worked(it))),
            services: services.iter().map(|service| service.name.clone()).collect(),
            replicas,
            ports,
        }
    }

    /// Rejects services whose data other sites would silently lack.
    pub(crate) fn check_portable(&self, state: &State, is_overflow: bool) -> Result<()> {
        for service in self.services(state) {
            let refuse = |why: String, hint: &str| {
                Err(Failure::new(Code::Conflict, format!("service {} cannot run at other sites: {why}", service.name))
                    .hint(hint))
            };
            if is_overflow
                && (service.spec.every_node
                    || service.spec.job.is_some()
                    || !service.spec.machine.options.volumes.is_empty())
            {
                return refuse("only replicated services without volumes can overflow".into(), "use --sites instead");
            }
            for name in service.spec.machine.options.mounts().filter_map(|mount| mount.volume()) {
                let Some(volume) = state.volume_by_name(&self.tenant, &name) else { continue };
                if volume.options.outside.is_some() || volume.snapshot_of.is_some() {
                    return refuse(
                        format!("volume {name} is a snapshot, a host directory or an NFS export"),
                        "mount an ordinary volume",
                    );
                }
                if state.volume_origins.get(&volume.id).is_some_and(|origin| !origin.manifest.is_empty()) {
                    return refuse(
                        format!("volume {name} is filled from a local directory"),
                        "put the files into the image, or mount them as configs",
                    );
                }
            }
        }
        Ok(())
    }
}
