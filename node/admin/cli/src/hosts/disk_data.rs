//! Finds the services that keep the `VOLUME` directories of their images on their machines' disks, as Compose services
//! from 0.3 do. A replacement starts without that data. It cannot be copied safely while its writer runs, so the owner
//! must move it.

use std::collections::BTreeMap;

use smartnode_api_types::ops;
use smartnode_api_types::types::{MachineSpec, Node, Service};
use smartnode_project::{PROJECT_LABEL, image_volume_mounts, mount_source};
use smartnode_settings::error::Result;

use crate::lists::list_all;
use crate::session::Session;

/// A service whose replicas must not be replaced.
pub(super) struct DiskData {
    pub service: Service,
    /// Names the problem and its remedy.
    pub warning: String,
}

impl DiskData {
    pub(super) fn runs_on(&self, node: &Node) -> bool {
        self.service.machines.iter().any(|machine| machine.node.as_deref() == Some(node.name.as_str()))
    }
}

fn mount_path(mount: &str) -> &str {
    mount.split(':').nth(1).unwrap_or(mount)
}

/// The mounts that `spec` lacks for the directories that its image has `declared`.
fn missing_mounts(service: &str, declared: &[String], spec: &MachineSpec) -> Vec<String> {
    let in_memory = spec.tmpfs.iter().chain(spec.files.keys()).chain(spec.secrets.keys());
    let folders = spec.folders.iter().map(|mount| mount_path(mount));
    let other_paths: Vec<&str> = in_memory.map(|mount| mount_source(mount)).chain(folders).collect();
    image_volume_mounts(service, declared, &spec.volumes, &other_paths)
}

/// `None` if all `declared` directories are on volumes.
fn warning(tenant: &str, name: &str, declared: &[String], spec: &MachineSpec) -> Option<String> {
    let mounts = missing_mounts(name, declared, spec);
    if mounts.is_empty() {
        return None;
    }
    let paths = mounts.iter().map(|mount| mount_path(mount)).collect::<Vec<_>>().join(", ");
    let add_volumes = if spec.labels.contains_key(PROJECT_LABEL) {
        "mount a named volume there in the compose file, run `smartnode up`".to_owned()
    } else {
        let flags = mounts.iter().map(|mount| format!("-v '{mount}'")).collect::<Vec<_>>().join(" ");
        format!("run `smartnode --tenant {tenant} service update {name} {flags}`")
    };
    Some(format!(
        "warning: service {tenant}/{name} stores {paths} on its machines' disks, which a failover or a replacement \
         loses\n  hint: stop its writes, save the data with `smartnode --tenant {tenant} machine cp -a MACHINE:PATH/. \
         DIR`, {add_volumes}, and copy the data back"
    ))
}

/// Includes the services whose images cannot be read.
pub(super) async fn find(session: &mut Session) -> Result<Vec<DiskData>> {
    let mut found = Vec::new();
    for tenant in list_all(session, ops::ListTenants::at().full_page()).await?.items {
        let mut declared_by_image: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for service in list_all(session, ops::ListServices::at(&tenant.name).full_page()).await?.items {
            if service.spec.job.is_some() || service.machines.is_empty() {
                continue;
            }
            let image = service.spec.machine.image.clone();
            if !declared_by_image.contains_key(&image) {
                match session.client.call(ops::GetImage::at(&tenant.name, &image)).await {
                    Ok(response) => {
                        declared_by_image.insert(image.clone(), response.item.config.volumes);
                    }
                    Err(failure) => {
                        let warning = format!(
                            "warning: service {}/{} may store data on its machines' disks; \
                             failed to read its image: {}",
                            tenant.name, service.name, failure.refusal.message
                        );
                        found.push(DiskData { service, warning });
                        continue;
                    }
                }
            }
            let declared = &declared_by_image[&image];
            if let Some(warning) = warning(&service.tenant, &service.name, declared, &service.spec.machine) {
                found.push(DiskData { service, warning });
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn warning_for(spec: Value) -> Option<String> {
        let spec: MachineSpec = serde_json::from_value(spec).unwrap();
        warning("acme", "db", &["/data".to_owned()], &spec)
    }

    #[test]
    fn service_is_listed_until_its_image_volume_is_mounted() {
        let composed = warning_for(json!({ "image": "pg", "labels": { "project": "shop" } })).unwrap();
        assert!(composed.contains("acme/db stores /data") && composed.contains("a named volume"), "{composed}");
        let plain = warning_for(json!({ "image": "pg" })).unwrap();
        assert!(plain.contains("service update db -v 'db-at-data-#:/data'"), "{plain}");
        assert_eq!(warning_for(json!({ "image": "pg", "volumes": ["rows:/data"] })), None);
        assert_eq!(warning_for(json!({ "image": "pg", "tmpfs": ["/data"] })), None);
    }
}
