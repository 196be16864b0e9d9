//! Gives each machine with writable single files a volume that stores them.
//!
//! The files stay in the machine's spec, so an edit is a rolling update and can be rolled back. The volume is per
//! machine, so replicas still spread over the nodes.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::{InlineFile, VolumeMount};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use smartnode_api_types::backend::Result;
use smartnode_api_types::types::{Volume, VolumeReplication};
use smartnode_compose::plan::names::per_machine_volume;
use smartnode_compose::plan::{self, Plan, Replication, Service, TIME_ZONE_FILES, VolumeOptions};

use super::storage::{self, Volumes};
use crate::client::DeployJob;

/// Parses the files of a spec, and decodes their content.
pub(super) fn parse_files(files: &BTreeMap<String, String>) -> Vec<(InlineFile, Vec<u8>)> {
    let parse = |(target, text): (&String, &String)| {
        let file = InlineFile::parse(target)?;
        let content = file.decode_content(text)?;
        Some((file, content))
    };
    files.iter().filter_map(parse).collect()
}

/// The name, or name pattern, of the store among these mounts.
pub(super) fn store_of(mounts: &[String]) -> Option<String> {
    let mut mounts = mounts.iter().filter_map(|text| VolumeMount::parse(text));
    mounts.find(VolumeMount::is_file_store).map(|mount| mount.source)
}

fn writable_paths(service: &Service) -> Vec<String> {
    let files = service.machine.files.keys().filter_map(|target| InlineFile::parse(target));
    files.filter(|file| !file.read_only && !TIME_ZONE_FILES.contains(&file.path.as_str())).map(|it| it.path).collect()
}

/// The replication that was set on a volume outside the compose file.
fn stated_replication(volume: &Volume) -> VolumeOptions {
    let copies = if volume.managed_copies { volume.stated_copies.unwrap_or(0) } else { volume.copies_wanted };
    if copies == 0 {
        return VolumeOptions::default();
    }
    let replication = match volume.replication.unwrap_or_default() {
        VolumeReplication::Async => None,
        VolumeReplication::Sync => Some(Replication::Sync),
        VolumeReplication::Strict => Some(Replication::Strict),
    };
    VolumeOptions { copies: Some(copies.into()), replication, ..VolumeOptions::default() }
}

/// A store is replicated like the service's other volumes, since one volume without a copy prevents a failover.
fn store_options(service: &Service, volumes: &[plan::Volume], existing: &Volumes) -> VolumeOptions {
    let mut options = service.unnamed;
    let mounts = service.machine.volumes.iter().filter_map(|text| VolumeMount::parse(text));
    for mount in mounts.filter(|mount| !mount.read_only && !mount.is_file_store()) {
        let planned = volumes.iter().find(|it| it.name == mount.source).map(|it| it.wanted).unwrap_or_default();
        let stated = existing.get(&mount.source.replace('#', "1")).map(stated_replication).unwrap_or_default();
        let VolumeOptions { copies, replication, max_loss_ms, .. } = planned.or(stated);
        options = options.max_each(VolumeOptions { copies, replication, max_loss_ms, ..VolumeOptions::default() });
    }
    options
}

/// Adds the stores to a plan whose other volumes are final. Returns notes for the user.
pub(super) fn add(plan: &mut Plan, existing: &Volumes, feature_level: u32) -> Vec<String> {
    let mut notes = vec![];
    for service in &mut plan.services {
        let paths = writable_paths(service).join(", ");
        if paths.is_empty() {
            continue;
        }
        if feature_level < SAFE_DEFAULTS_LEVEL {
            notes.push(format!(
                "warning: writes of service {} to {paths} are lost on restart until the upgrade to 0.7 is finalized",
                service.name
            ));
            continue;
        }
        let mut wanted = store_options(service, &plan.volumes, existing);
        // An exported file already lists the store, as an anonymous volume.
        let name = store_of(&service.machine.volumes).unwrap_or_else(|| {
            let name = per_machine_volume(&service.name, InlineFile::STORE_PATH);
            service.machine.volumes.push(format!("{name}:{}", InlineFile::STORE_PATH));
            name
        });
        let created = storage::per_machine_volumes(existing, &BTreeSet::from([name.clone()]), &BTreeSet::new());
        let has_grown = created.iter().any(|name| existing[name].size_bytes > InlineFile::STORE_BYTES);
        wanted.size_bytes = if has_grown { None } else { Some(InlineFile::STORE_BYTES) };
        if created.is_empty() {
            notes.push(format!(
                "each machine of service {} gets a volume for its writes to {paths}; a mount with :ro needs none",
                service.name
            ));
        }
        if name.contains('#') {
            plan.volumes.retain(|volume| volume.name != name);
            plan.volumes.push(plan::Volume { wanted, ..plan::Volume::named(name) });
        }
    }
    notes
}

/// Creates the stores, also for a deployer, who may mount files but not create volumes.
pub(super) async fn create(job: &DeployJob<'_>, plan: &Plan, existing: &mut Volumes) -> Result<()> {
    let with_files = plan.services.iter().filter(|service| !writable_paths(service).is_empty());
    let names: Vec<String> = with_files.filter_map(|service| store_of(&service.machine.volumes)).collect();
    if names.is_empty() || job.context.check_permission("create", "volume").is_ok() {
        return Ok(());
    }
    let mut stores = plan.clone();
    stores.volumes.retain(|volume| volume.is_per_machine() && names.contains(&volume.name));
    let member = job.context.as_member();
    storage::reconcile(&DeployJob { context: &*member, ..*job }, &stores, existing).await
}

#[cfg(test)]
mod tests {
    use super::super::storage::tests::{plan_of, volumes_named};
    use super::*;

    const STORE: &str = "shop-web-at--mounted-files-#";

    fn planned(service: &str, target: &str, existing: &Volumes, level: u32) -> (Plan, Vec<String>) {
        let mut plan = plan_of(&format!("services: {{web: {{image: x, {service}}}}}\nvolumes: {{data: , other: }}"));
        plan.services[0].machine.files.insert(target.to_owned(), "text".to_owned());
        let notes = add(&mut plan, existing, level);
        (plan, notes)
    }

    #[test]
    fn only_a_writable_file_gets_a_store_and_only_at_the_new_level() {
        let store = |target: &str, level: u32| {
            let (plan, notes) = planned("scale: 3", target, &Volumes::new(), level);
            (store_of(&plan.services[0].machine.volumes), notes.concat())
        };
        assert_eq!(store("/state.json", SAFE_DEFAULTS_LEVEL).0.as_deref(), Some(STORE));
        assert_eq!(store("/app.conf:ro", SAFE_DEFAULTS_LEVEL), (None, String::new()));
        assert_eq!(store("/etc/localtime:hex", SAFE_DEFAULTS_LEVEL), (None, String::new()));
        let (held, warning) = store("/state.json", SAFE_DEFAULTS_LEVEL - 1);
        assert!(held.is_none() && warning.contains("/state.json are lost"), "{warning}");
    }

    #[test]
    fn a_store_is_replicated_like_the_other_volumes_of_its_service() {
        let options = |service: &str, existing: &Volumes| {
            let (plan, _) = planned(service, "/init.sql", existing, SAFE_DEFAULTS_LEVEL);
            plan.volumes.iter().find(|volume| volume.name == STORE).unwrap().wanted
        };
        let mut existing = volumes_named(&["shop-data", "shop-other"]);
        let data = existing.get_mut("shop-data").unwrap();
        data.copies_wanted = 2;
        data.replication = Some(VolumeReplication::Sync);
        let inherited = options("volumes: ['data:/data', 'other:/other']", &existing);
        assert_eq!(inherited.copies, Some(2));
        assert_eq!(inherited.replication, Some(Replication::Sync));
        assert_eq!(options("volumes: ['data:/data:ro']", &existing).copies, None);
        let own = options("x-copies: 1, x-size: 40GiB", &existing);
        assert_eq!((own.copies, own.size_bytes), (Some(1), Some(InlineFile::STORE_BYTES)));
    }
}
