//! Plans the private clone of a unit. Pure.
//!
//! Each replica and each standalone machine becomes a service with one machine, which answers to the original's names.
//! Every resource of the clone therefore has a name that is known before anything is created.

use std::collections::{BTreeMap, BTreeSet};

use fabric::limits::{LABEL_VALUE_BYTES_MAX, NAME_BYTES_MAX};
use fabric::model::{KvLink, Name, ONE_SHOT_LABEL, VolumeMount};
use fabric::{Code, Digest};
use raft_store::policies::drills::DrillResources;
use raft_store::policies::units::DRILL_LABEL;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{Attachment, HealthCheck, MachineKind, MachineSpec, Restart, ServiceSpec, parse_name};

const ALIASES_LABEL: &str = "aliases";
/// Leaves room for the number of a service's machine.
const CLONE_NAME_BYTES_MAX: usize = NAME_BYTES_MAX - 8;
const HASH_DIGITS: usize = 8;

/// A service or standalone machine of the original.
#[derive(Debug, Clone)]
pub(super) struct Workload {
    pub name: String,
    pub spec: ServiceSpec,
    pub image: Digest,
    pub is_machine: bool,
    pub is_stopped: bool,
    /// The services that must be ready first.
    pub after: Vec<String>,
}

/// The unit as the backup or standby has it.
#[derive(Debug, Clone, Default)]
pub(super) struct Original {
    pub workloads: Vec<Workload>,
    /// The volumes whose data the source has.
    pub volumes: Vec<String>,
    /// Host directories and NFS exports.
    pub external_volumes: Vec<String>,
    pub has_ipv6: bool,
}

#[derive(Debug, Clone)]
pub(super) struct ClonedService {
    pub name: Name,
    /// The name of the original service or machine.
    pub original: String,
    pub spec: ServiceSpec,
    pub after: Vec<String>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Plan {
    /// `drill-` and random digits; the start of every name.
    pub id: String,
    pub services: Vec<ClonedService>,
    pub network: Option<Name>,
    pub has_ipv6: bool,
    /// The clone's names for the volumes that have data.
    pub volumes: BTreeMap<String, Name>,
    /// Volumes that start empty. Mounting creates them.
    pub empty_volumes: BTreeSet<Name>,
    /// The clone's names, by secret reference.
    pub secrets: BTreeMap<String, Name>,
    pub images: BTreeMap<Digest, Name>,
    /// The clone's names, by the `kv` field of the original and the homes of its links.
    pub stores: BTreeMap<String, Name>,
    /// The ways in which the clone tests less than the original does.
    pub notes: BTreeSet<String>,
}

impl Workload {
    /// Jobs and migrations have already had their effect on the data.
    fn runs_in_clone(&self) -> bool {
        let is_one_shot = self.spec.machine.labels.get(ONE_SHOT_LABEL).is_some_and(|value| value == "true");
        let has_replicas = self.spec.replicas > 0 || self.spec.every_node || self.spec.scaling.is_some();
        has_replicas && !self.is_stopped && !is_one_shot && self.spec.job.is_none()
    }

    fn mounts(&self) -> impl Iterator<Item = VolumeMount> + '_ {
        self.spec.machine.volumes.iter().filter_map(|text| VolumeMount::parse(text))
    }

    /// The values of `#` for the replicas to start: those with data of their own, or else only the first.
    fn replicas(&self, volumes: &[String]) -> Vec<String> {
        let mut found = BTreeSet::new();
        for mount in self.mounts() {
            let Some((before, after)) = mount.source.split_once('#') else { continue };
            let suffixes = volumes.iter().filter_map(|volume| volume.strip_prefix(before)?.strip_suffix(after));
            let is_replica = |suffix: &&str| match self.spec.every_node {
                true => suffix.len() == 10 && suffix.bytes().all(|byte| byte.is_ascii_hexdigit()),
                false => suffix.parse::<u32>().is_ok(),
            };
            found.extend(suffixes.filter(is_replica).map(|suffix| (suffix.len(), suffix.to_owned())));
        }
        let count = if self.spec.every_node { found.len() } else { self.spec.replicas.max(1) as usize };
        let replicas: Vec<String> = found.into_iter().take(count).map(|(_, suffix)| suffix).collect();
        if replicas.is_empty() { vec!["1".to_owned()] } else { replicas }
    }
}

/// Joins names for the aliases label, and omits those that do not fit.
fn join_aliases<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut kept: Vec<&str> = Vec::new();
    for name in names.map(str::trim).filter(|name| !name.is_empty()) {
        let length = kept.iter().map(|it| it.len() + 1).sum::<usize>() + name.len();
        if length <= LABEL_VALUE_BYTES_MAX && !kept.contains(&name) {
            kept.push(name);
        }
    }
    kept.join(",")
}

impl Plan {
    /// Only an operator's clone keeps added capabilities.
    pub(super) fn new(id: &str, original: &Original, is_operator: bool) -> Result<Plan> {
        let mut plan = Plan { id: id.to_owned(), has_ipv6: original.has_ipv6, ..Plan::default() };
        let started: Vec<&Workload> = original.workloads.iter().filter(|it| it.runs_in_clone()).collect();
        if started.is_empty() {
            return Err(Failure::new(Code::Conflict, "the unit has no running service or machine to try")
                .hint("a drill starts no jobs, and nothing that was stopped"));
        }
        for volume in &original.volumes {
            plan.volumes.insert(volume.clone(), plan.name_for(volume)?);
        }
        for Workload { name, spec, .. } in started.iter().copied() {
            if spec.machine.kind == MachineKind::Vm && spec.machine.health == HealthCheck::default() {
                plan.notes
                    .insert(format!("{name} has no health check, so only a command can show that its guest boots"));
            }
        }
        for workload in &started {
            for replica in workload.replicas(&original.volumes) {
                let mut service = plan.clone_replica(original, workload, &replica)?;
                service.after.retain(|name| started.iter().any(|it| it.name == *name));
                if !is_operator && !std::mem::take(&mut service.spec.machine.cap_add).is_empty() {
                    plan.notes.insert(format!("{} runs without its added capabilities", workload.name));
                }
                plan.services.push(service);
            }
        }
        Ok(plan)
    }

    fn name_for(&self, original: &str) -> Result<Name> {
        let mut name = format!("{}-{original}", self.id);
        if name.len() > CLONE_NAME_BYTES_MAX {
            name.truncate(name.floor_char_boundary(CLONE_NAME_BYTES_MAX - HASH_DIGITS));
            name.push_str(&Digest::of(original.as_bytes()).to_string()[..HASH_DIGITS]);
        }
        parse_name("name", &name)
    }

    fn clone_replica(&mut self, original: &Original, workload: &Workload, replica: &str) -> Result<ClonedService> {
        let machine_name = match workload.is_machine {
            true => workload.name.clone(),
            false => format!("{}-{replica}", workload.name),
        };
        let mut spec = workload.spec.machine.clone();
        let aliases = spec.labels.get(ALIASES_LABEL).into_iter().flat_map(|aliases| aliases.split(','));
        let aliases = join_aliases(aliases.chain([workload.name.as_str(), machine_name.as_str()]));
        spec.labels = [(DRILL_LABEL.to_owned(), self.id.clone()), (ALIASES_LABEL.to_owned(), aliases)].into();
        if spec.hostname.is_empty() {
            // Some programs, such as RabbitMQ, find their data by the host name.
            spec.hostname.clone_from(&machine_name);
        }
        spec.volumes = self.clone_mounts(original, workload, replica)?;
        self.isolate(&workload.name, &mut spec)?;
        self.rename_content(workload.image, &mut spec)?;
        let name = self.name_for(if replica == "1" { &workload.name } else { &machine_name })?;
        let (original, after) = (workload.name.clone(), workload.after.clone());
        Ok(ClonedService { name, original, spec: ServiceSpec::new(spec), after })
    }

    fn clone_mounts(&mut self, original: &Original, workload: &Workload, replica: &str) -> Result<Vec<String>> {
        let mut mounts = Vec::new();
        for mount in workload.mounts() {
            let volume = mount.source.replace('#', replica);
            let name = self.name_for(&volume)?;
            if !self.volumes.contains_key(&volume) {
                if !mount.is_per_replica() && !original.external_volumes.contains(&volume) {
                    let message = format!("volume {volume} of {} has no copy to start from", workload.name);
                    return Err(Failure::new(Code::Conflict, message).hint("smartnode protect status"));
                }
                self.notes.insert(format!("volume {volume} has no copy, and starts empty"));
                self.empty_volumes.insert(name.clone());
            }
            mounts.push(VolumeMount { source: name.to_string(), ..mount }.to_string());
        }
        Ok(mounts)
    }

    /// Removes every connection to production and to the outside.
    fn isolate(&mut self, workload: &str, spec: &mut MachineSpec) -> Result<()> {
        if !spec.networks.is_empty() {
            self.network = Some(parse_name("network", &self.id)?);
            spec.networks = vec![Attachment { network: self.id.clone(), addresses: Vec::new() }];
        }
        if !std::mem::take(&mut spec.devices).is_empty() {
            self.notes.insert(format!("{workload} runs without its host devices"));
        }
        // A machine's rules precede those of its network, and could allow egress.
        spec.firewall.clear();
        spec.publish.clear();
        spec.domains.clear();
        (spec.node, spec.restart) = (None, Restart::Always);
        Ok(())
    }

    /// Gives the clone its own image names, secrets and key-value store.
    fn rename_content(&mut self, image: Digest, spec: &mut MachineSpec) -> Result<()> {
        let name = self.name_for(&image.short())?;
        spec.image = name.to_string();
        self.images.insert(image, name);
        for folder in spec.folders.iter().filter_map(|text| fabric::model::FolderMount::parse(text)) {
            let name = self.name_for(&folder.image.short())?;
            self.images.insert(folder.image, name);
        }
        for reference in spec.secrets.values_mut() {
            let name = self.name_for(&format!("secret-{}", self.secrets.len() + 1))?;
            *reference = self.secrets.entry(reference.clone()).or_insert(name).to_string();
        }
        if !spec.kv.is_empty() {
            let name = self.name_for(&spec.kv)?;
            self.stores.insert(std::mem::replace(&mut spec.kv, name.to_string()), name);
        }
        for text in spec.kv_links.values_mut() {
            let Some(KvLink { home, binding }) = KvLink::parse(text) else { continue };
            let name = self.name_for(home.as_str())?;
            *text = format!("{name}/{binding}");
            self.stores.insert(home.to_string(), name);
        }
        Ok(())
    }

    pub(super) fn resources(&self) -> DrillResources {
        DrillResources {
            services: self.services.iter().map(|service| service.name.clone()).collect(),
            volumes: self.volumes.values().chain(&self.empty_volumes).cloned().collect(),
            secrets: self.secrets.values().cloned().collect(),
            images: self.images.values().cloned().collect(),
            networks: self.network.iter().cloned().collect(),
            stores: self.stores.values().cloned().collect(),
        }
    }

    /// The service that runs the command. `wanted` is a name or alias of the original.
    pub(super) fn command_service(&self, unit: &str, wanted: Option<&str>) -> Result<&ClonedService> {
        let names: BTreeSet<&str> = self.services.iter().map(|service| service.original.as_str()).collect();
        let only = names.first().copied().filter(|_| names.len() == 1);
        let name = wanted.or(only).unwrap_or(unit);
        let has_alias = |service: &&ClonedService| {
            let aliases = service.spec.machine.labels.get(ALIASES_LABEL);
            wanted.is_some() && aliases.is_some_and(|aliases| aliases.split(',').any(|alias| alias == name))
        };
        let found = self.services.iter().find(|it| it.original == name);
        found.or_else(|| self.services.iter().find(has_alias)).ok_or_else(|| {
            let failure = match wanted {
                Some(name) => Failure::new(Code::NotFound, format!("the clone has no running service {name:?}")),
                None => Failure::new(Code::Invalid, "the unit has several services, so the command needs one"),
            };
            failure.hint(format!("pass --service with one of: {}", Vec::from_iter(names).join(", ")))
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const ID: &str = "drill-0a1b2c3d";

    fn workload(name: &str, mut spec: Value) -> Workload {
        spec["machine"]["image"] = "app".into();
        let (spec, image) = (serde_json::from_value(spec).unwrap(), Digest::of(b"app"));
        Workload { name: name.into(), spec, image, is_machine: false, is_stopped: false, after: Vec::new() }
    }

    fn plan(workloads: Vec<Workload>, volumes: &[&str]) -> Result<Plan> {
        let volumes = volumes.iter().map(ToString::to_string).collect();
        Plan::new(ID, &Original { workloads, volumes, external_volumes: vec!["nas".into()], has_ipv6: false }, false)
    }

    #[test]
    fn the_clone_shares_nothing_with_the_original() {
        let machine = json!({
            "labels": { "project": "shop", "aliases": "db", "origin-site": "fra" },
            "networks": [{ "network": "lan", "addresses": ["10.0.0.9"] }, { "network": "back" }],
            "publish": [{ "host_port": 80, "machine_port": 80 }], "domains": ["shop.example.org"],
            "firewall": ["allow out any to any"], "devices": ["/dev/fuse"], "cap_add": ["NET_ADMIN"], "node": "n1",
            "volumes": ["data:/data:ro:subpath=a", "nas:/nas"], "secrets": { "/a": "key@2", "/b": "key@2" }, "kv": "shop",
            "kv_links": { "USERS": "api/ACCOUNTS" },
        });
        let plan = plan(vec![workload("shop-db", json!({ "machine": machine, "replicas": 3 }))], &["data"]).unwrap();
        let expected = json!({
            "image": format!("{ID}-{}", Digest::of(b"app").short()),
            "labels": { "drill": ID, "aliases": "db,shop-db,shop-db-1" }, "hostname": "shop-db-1",
            "networks": [{ "network": ID }], "kv": format!("{ID}-shop"),
            "kv_links": { "USERS": format!("{ID}-api/ACCOUNTS") },
            "volumes": [format!("{ID}-data:/data:ro:subpath=a"), format!("{ID}-nas:/nas")],
            "secrets": { "/a": format!("{ID}-secret-1"), "/b": format!("{ID}-secret-1") },
        });
        assert_eq!(plan.services.len(), 1);
        assert_eq!(plan.services[0].spec, ServiceSpec::new(serde_json::from_value(expected).unwrap()));
        assert_eq!((plan.notes.len(), plan.resources().volumes.len()), (3, 2));
    }

    #[test]
    fn replicas_with_their_own_data_are_all_started() {
        let etcd = workload("etcd", json!({ "machine": { "volumes": ["data-#:/data"] }, "replicas": 2 }));
        let plan = plan(vec![etcd], &["data-1", "data-10", "data-2", "data-old"]).unwrap();
        let mounts: Vec<&str> = plan.services.iter().map(|it| it.spec.machine.volumes[0].as_str()).collect();
        assert_eq!(mounts, [format!("{ID}-data-1:/data"), format!("{ID}-data-2:/data")]);
        assert_eq!(plan.command_service("x", Some("etcd-2")).unwrap().name.as_str(), format!("{ID}-etcd-2"));
    }

    #[test]
    fn jobs_migrations_and_stopped_services_are_skipped() {
        let skipped = vec![
            workload("cron", json!({ "job": { "schedule": "@daily" } })),
            workload("migrate", json!({ "machine": { "labels": { "one-shot": "true" } } })),
            workload("none", json!({ "replicas": 0 })),
            Workload { is_stopped: true, ..workload("stopped", json!({})) },
        ];
        assert!(plan(skipped.clone(), &[]).is_err());
        let web = Workload { after: vec!["migrate".into()], ..workload("web", json!({})) };
        let plan = plan([skipped, vec![web]].concat(), &[]).unwrap();
        assert_eq!((plan.services.len(), plan.services[0].after.len(), &plan.network), (1, 0, &None));
    }

    #[test]
    fn a_shared_volume_without_a_copy_is_an_error() {
        let db = workload("db", json!({ "machine": { "volumes": ["data:/data"] } }));
        assert_eq!(plan(vec![db], &[]).unwrap_err().to_string(), "volume data of db has no copy to start from");
    }

    #[test]
    fn long_names_stay_valid_and_distinct() {
        let names = ["a", "b"].map(|end| format!("{}{end}", "x".repeat(62)));
        let plan = plan(vec![workload("web", json!({}))], &[&names[0], &names[1]]).unwrap();
        assert_ne!(plan.volumes[&names[0]], plan.volumes[&names[1]]);
    }

    #[test]
    fn the_command_needs_a_service_only_if_there_is_a_choice() {
        let db = workload("shop-db", json!({ "machine": { "labels": { "aliases": "db" } } }));
        assert!(plan(vec![db.clone()], &[]).unwrap().command_service("shop", None).is_ok());
        let plan = plan(vec![workload("shop-web", json!({})), db], &[]).unwrap();
        assert_eq!(plan.command_service("shop", Some("db")).unwrap().original, "shop-db");
        assert_eq!(plan.command_service("shop", None).unwrap_err().refusal.code, Code::Invalid);
        assert_eq!(plan.command_service("shop", Some("x")).unwrap_err().refusal.code, Code::NotFound);
    }
}
