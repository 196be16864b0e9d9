//! Gives a unit's definition a new name. Does no I/O.
//!
//! The new names are those that `up` or `app deploy` would choose, so either can take the restored unit over.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Code;
use fabric::model::{KvLink, SERVICE_LABEL, VolumeMount};
use raft_store::command::{DeploymentKind, SITE_ORIGIN_LABEL};
use raft_store::policies::protection::Protection;
use raft_store::policies::units::UnitKind;
use raft_store::state::is_deployment_name;
use raft_store::state::registry::FOLLOW_TAG_LABEL;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{APP_LABEL, MachineSpec, is_app_command, parse_name};
use smartnode_deploy::{APP_COPY_FLAG, ProjectRename, app_secret_name};
use smartnode_project::{COMPOSED_LABEL, PROJECT_LABEL, is_folder};

use super::definition::{Definition, app_version, stem};

/// `up` shortens longer names with a hash.
const NAME_BYTES_MAX: usize = 56;

struct Renaming {
    kind: UnitKind,
    from: String,
    to: String,
    /// The external volumes that both units can mount, because no machine writes to them.
    shared_volumes: BTreeSet<String>,
    secrets: BTreeMap<String, String>,
}

impl Renaming {
    fn new(definition: &Definition, to: &str) -> Self {
        let (kind, from) = (definition.unit.kind, definition.unit.name.clone());
        let mut renaming =
            Renaming { kind, from, to: to.to_owned(), shared_volumes: BTreeSet::new(), secrets: BTreeMap::new() };
        let mounts = definition.workloads().flat_map(|(_, spec)| &spec.volumes).filter_map(|it| VolumeMount::parse(it));
        let written: BTreeSet<String> = mounts.filter(|mount| !mount.read_only).map(|mount| mount.source).collect();
        renaming.shared_volumes =
            definition.external_volumes.iter().filter(|it| !written.contains(*it)).cloned().collect();
        renaming.secrets = definition.all_secrets().map(|it| (it.name.clone(), renaming.name(&it.name))).collect();
        for path in definition.workloads().flat_map(|(_, spec)| spec.secrets.keys()).filter(|_| kind == UnitKind::App) {
            let key = path.split(':').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
            if let Some(name) = renaming.secrets.get_mut(&app_secret_name(&definition.unit.name, key)) {
                *name = app_secret_name(to, key);
            }
        }
        renaming
    }

    /// The part of a name that follows the unit's name.
    fn suffix<'a>(&self, name: &'a str) -> Option<&'a str> {
        name.strip_prefix(&stem(&self.from)).filter(|rest| rest.is_empty() || rest.starts_with('-'))
    }

    fn name(&self, name: &str) -> String {
        match self.suffix(name) {
            Some(rest) => format!("{}{rest}", stem(&self.to)),
            None => format!("{}-{name}", stem(&self.to)),
        }
    }

    /// `None` for a network that is not the project's own.
    fn network(&self, name: &str) -> Option<String> {
        (self.kind == UnitKind::Project && self.suffix(name).is_some()).then(|| self.name(name))
    }

    fn volume(&self, name: &str) -> Option<String> {
        (!self.shared_volumes.contains(name)).then(|| self.name(name))
    }

    fn image(&self, name: &str) -> Option<String> {
        if self.kind == UnitKind::App && name == format!("app-{}-stores", self.from) {
            return Some(format!("app-{}-stores", self.to));
        }
        let version = app_version(&self.from, name).filter(|_| self.kind == UnitKind::App)?;
        Some(format!("app-{}-{version}", self.to))
    }

    fn apply(&self, spec: &mut MachineSpec) {
        (spec.publish, spec.domains) = (Vec::new(), Vec::new());
        spec.labels.retain(|label, _| ![SERVICE_LABEL, SITE_ORIGIN_LABEL, FOLLOW_TAG_LABEL].contains(&label.as_str()));
        match self.kind {
            UnitKind::Project => _ = spec.labels.insert(PROJECT_LABEL.to_owned(), self.to.clone()),
            UnitKind::App => _ = spec.labels.insert(APP_LABEL.to_owned(), self.to.clone()),
            // The DNS aliases stay with the original.
            UnitKind::Service | UnitKind::Machine => _ = spec.labels.remove(COMPOSED_LABEL),
        }
        if let Some(image) = self.image(&spec.image) {
            spec.image = image;
        }
        if !spec.kv.is_empty() {
            spec.kv = self.name(&spec.kv);
        }
        for text in spec.kv_links.values_mut() {
            if let Some(link) = KvLink::parse(text) {
                *text = format!("{}/{}", self.name(link.home.as_str()), link.binding);
            }
        }
        // The instances of an app name the app whose service holds their databases.
        if let Some(at) = spec.command.iter().position(|word| word == "--home").filter(|_| self.kind == UnitKind::App)
            && let Some(home) = spec.command.get_mut(at + 1)
        {
            home.clone_from(&self.to);
        }
        // An app from before version 0.4 has its own binary, which lacks the flag.
        let takes_flag = self.kind == UnitKind::App && spec.engine && is_app_command(&spec.command);
        if takes_flag && spec.command.iter().all(|word| word != APP_COPY_FLAG) {
            spec.command.insert(1, APP_COPY_FLAG.to_owned());
        }
        for attachment in &mut spec.networks {
            match self.network(&attachment.network) {
                Some(name) => attachment.network = name,
                None => attachment.addresses.clear(),
            }
        }
        for mount in &mut spec.volumes {
            let (source, rest) = mount.split_at(mount.find(':').unwrap_or(mount.len()));
            if let Some(name) = self.volume(source) {
                *mount = format!("{name}{rest}");
            }
        }
    }

    fn apply_to_project(&self, definition: &mut Definition) -> Result<()> {
        let resource = |section: &str, name: &str| match section {
            "networks" => self.network(name),
            "volumes" => self.volume(name),
            _ => Some(self.name(name)),
        };
        let project = ProjectRename { from: &self.from, to: &self.to, resource: &resource };
        definition.versions = definition.versions.iter().map(|it| it.renamed(&project)).collect::<Result<_>>()?;
        for volume in &mut definition.volumes {
            let rename = |source: &String| project.source("volumes", source).filter(|_| !is_folder(source));
            volume.claims = volume.claims.iter().map(|it| rename(it).unwrap_or_else(|| it.clone())).collect();
        }
        Ok(())
    }
}

fn invalid_name(to: &str, rule: &str) -> Failure {
    let mut failure = Failure::invalid("new name", to, rule);
    failure.refusal.field = Some("to".to_owned());
    failure
}

fn check_new_name(kind: UnitKind, from: &str, to: &str) -> Result<()> {
    if to == from {
        return Err(invalid_name(to, "another name than that of the original").hint("omit --to to restore in place"));
    }
    if kind == UnitKind::Project && !is_deployment_name(DeploymentKind::Project, to) {
        return Err(invalid_name(to, "a project name of a-z, 0-9, - and _"));
    }
    let name = if kind == UnitKind::Project { stem(to) } else { to.to_owned() };
    parse_name("to", &name)
        .map(drop)
        .map_err(|_| invalid_name(to, "1 to 63 of a-z, 0-9 and -, with no - at either end"))
}

/// Fails if a new name is too long, or two resources have the same one.
fn check_names(renamed: &Definition, is_longer: bool) -> Result<()> {
    let volumes: Vec<&str> = renamed.volumes.iter().map(|it| it.settings.name.as_str()).collect();
    let secrets: BTreeSet<(&str, u64)> = renamed.secrets.iter().map(|it| (it.name.as_str(), it.version)).collect();
    let to = &renamed.unit.name;
    if BTreeSet::from_iter(&volumes).len() < volumes.len() || secrets.len() < renamed.secrets.len() {
        return Err(Failure::new(Code::Conflict, format!("two volumes or secrets would have the same name in {to}"))
            .hint("restore in place, or into another tenant"));
    }
    let workloads = renamed.workloads().map(|(name, _)| name);
    let too_long = workloads.chain(volumes).find(|name| is_longer && name.len() > NAME_BYTES_MAX);
    too_long.map_or(Ok(()), |name| Err(invalid_name(to, &format!("a shorter name, since {name} is too long"))))
}

impl Definition {
    /// This unit under another name. Its domains, published ports, followed tags and standby stay with the original.
    pub(super) fn renamed(&self, to: &str) -> Result<Definition> {
        check_new_name(self.unit.kind, &self.unit.name, to)?;
        let (names, mut renamed) = (Renaming::new(self, to), self.clone());
        renamed.unit.name = to.to_owned();
        renamed.specs_mut().for_each(|(spec, _)| names.apply(spec));
        renamed.rename_secrets(|name| names.secrets.get(name).cloned());
        for service in &mut renamed.services {
            service.name = names.name(&service.name);
            service.after = service.after.iter().map(|name| names.name(name)).collect();
            // Both need a domain.
            service.spec.share = None;
            service.spec.scaling.iter_mut().for_each(|scaling| scaling.min = scaling.min.max(1));
            service.spec.replicas = service.spec.replicas.max(service.spec.scaling.as_ref().map_or(0, |it| it.min));
        }
        renamed.machines.iter_mut().for_each(|machine| machine.name = names.name(&machine.name));
        renamed.volumes.iter_mut().for_each(|volume| volume.settings.name = names.name(&volume.settings.name));
        renamed.external_volumes.retain(|name| names.shared_volumes.contains(name));
        for network in &mut renamed.networks {
            network.name = names.network(&network.name).unwrap_or_else(|| network.name.clone());
        }
        for image in &mut renamed.images {
            image.name = names.image(&image.name).unwrap_or_else(|| image.name.clone());
        }
        renamed.stores.retain(|store| store.binding.is_some());
        for store in &mut renamed.stores {
            let owner = parse_name("kv", &names.name(&store.owner))?;
            store.name = store.name_for(&owner).ok_or_else(|| Failure::internal("a store has no name"))?.to_string();
            store.owner = owner.to_string();
        }
        renamed.domains.clear();
        renamed.logins.clear();
        renamed.protection = renamed.protection.take().map(|it| Protection { standby: None, drill: None, ..it });
        names.apply_to_project(&mut renamed)?;
        check_names(&renamed, to.len() > self.unit.name.len())?;
        Ok(renamed)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use smartnode_api_types::types::SetSecret;

    use super::super::definition::{SecretDefinition, fixtures};
    use super::*;

    fn secret(name: &str) -> SecretDefinition {
        SecretDefinition { name: name.into(), version: 2, value: SetSecret::from_bytes(vec![b'x']) }
    }

    #[test]
    fn a_project_gets_its_own_resources_and_no_ports_or_domains() {
        let machine = json!({
            "image": "shop-web", "labels": { "project": "shop", "service": "shop-web", "aliases": "web" },
            "publish": [{ "host_port": 80, "machine_port": 80 }], "domains": ["shop.example.org"],
            "networks": [{ "network": "shop-default" }, { "network": "edge", "addresses": ["10.0.0.9"] }],
            "volumes": ["shop-data:/a", "shop-web-at-b-#:/b", "media:/c:ro", "uploads:/d"],
            "secrets": { "/run/secrets/key": "shop-key@2" },
        });
        let mut shop = fixtures::unit(UnitKind::Project, "shop");
        shop.services.push(fixtures::service("shop-web", json!({ "machine": machine })));
        shop.volumes.push(fixtures::volume("shop-data", 0));
        shop.volumes[0].claims = ["shop_data".to_owned(), "./data".to_owned()].into();
        (shop.secrets, shop.external_volumes) = (vec![secret("shop-key")], vec!["media".into(), "uploads".into()]);
        let copy = shop.renamed("my_copy").unwrap();
        let spec = &copy.services[0].spec.machine;
        assert_eq!((copy.services[0].name.as_str(), spec.image.as_str()), ("my-copy-web", "shop-web"));
        assert_eq!(spec.volumes, ["my-copy-data:/a", "my-copy-web-at-b-#:/b", "media:/c:ro", "my-copy-uploads:/d"]);
        assert_eq!(json!(spec.networks), json!([{ "network": "my-copy-default" }, { "network": "edge" }]));
        assert_eq!(json!(spec.labels), json!({ "project": "my_copy", "aliases": "web" }));
        assert!(spec.publish.is_empty() && spec.domains.is_empty());
        assert!(copy.secret(&spec.secrets["/run/secrets/key"]).is_some_and(|it| it.name == "my-copy-key"));
        assert_eq!(json!(copy.volumes[0].claims), json!(["./data", "my_copy_data"]));
        assert_eq!(copy.external_volumes, ["media"]);
        for invalid in ["shop", "Shop", "", "x".repeat(55).as_str()] {
            assert!(shop.renamed(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn an_app_gets_the_names_that_a_deployment_would_choose() {
        let old = app_secret_name("blog", "TOKEN");
        let machine = json!({
            "image": "app-blog-3", "kv": "blog", "labels": { "app": "blog" }, "volumes": ["blog-db:/data"],
            "kv_links": { "NEW": "blog/OLD", "USERS": "api/USERS" }, "engine": true,
            "command": ["app-server", "--packed", "/app.json", "--home", "blog"],
            "secrets": { "/run/secrets/app/TOKEN:ro": format!("{old}@2") },
        });
        let mut blog = fixtures::unit(UnitKind::App, "blog");
        blog.services.push(fixtures::service("blog", json!({ "machine": machine })));
        blog.secrets.push(secret(&old));
        let copy = blog.renamed("old").unwrap();
        let spec = &copy.services[0].spec.machine;
        assert_eq!([&copy.services[0].name, &spec.image, &spec.kv], ["old", "app-old-3", "old"]);
        assert_eq!(Vec::from_iter(spec.kv_links.values()), ["old/OLD", "old-api/USERS"]);
        assert_eq!(spec.command, ["app-server", "--copy", "--packed", "/app.json", "--home", "old"]);
        assert_eq!(
            (&spec.volumes[0], &copy.secrets[0].name),
            (&"old-db:/data".into(), &app_secret_name("old", "TOKEN"))
        );
    }
}
