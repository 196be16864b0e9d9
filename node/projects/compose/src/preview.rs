//! Turns a branch's compose project into a preview, which shares nothing with the project that it previews.
//!
//! The branch's file is not trusted. [`Preview::isolate`] derives every name from the preview's, and [`Preview::check`]
//! verifies the resulting plan. Only the deployed project decides which of its volumes can be cloned.

use std::collections::BTreeMap;

use crate::error::{ComposeError, Result};
use crate::load::Project;
use crate::plan::Plan;
use crate::plan::names::{fnv1a, per_machine_volume, sanitize};
use crate::variables::Variables;
use crate::web_domain::{Route, Routes, WebDomain};
use crate::yaml::{Map, Node, Value};

/// The top-level key of a preview's stored file. Its value is the source's name.
pub const PREVIEW_KEY: &str = "x-preview-of";
/// The label of a preview's services. Its value is the source's name.
pub const PREVIEW_LABEL: &str = "preview-of";
/// The variable with the name of a preview's source.
pub const SOURCE_VARIABLE: &str = "SMARTNODE_PREVIEW_OF";
/// The variable with a preview's host name.
pub const HOST_VARIABLE: &str = "SMARTNODE_PREVIEW_HOST";
/// Bytes of a name for the source and the branch. With the hash, names have at most 40 bytes, so no resource name is
/// truncated within them.
const READABLE_BYTES_MAX: usize = 29;
/// Bytes of a source's name, or of a host's first label, that a preview's name or host includes.
const PREFIX_BYTES_MAX: usize = 18;
/// Machines of a service whose own volumes are cloned.
const CLONED_REPLICAS_MAX: u32 = 16;
/// Volume settings that protect data.
const PROTECTION_KEYS: [&str; 6] = ["x-copies", "x-replication", "x-max-loss", "x-snapshots", "x-verify", "x-throttle"];

/// The preview of one branch of a git source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    /// The name of the project or app that is previewed.
    pub source: String,
    /// The name of the preview's project or app: `SOURCE-SLUG--HASH`. A slug has no `--`, so no such name is a prefix
    /// of another.
    pub name: String,
    /// The first label of its host name. It has a hash, so that no branch can choose an existing host.
    label: String,
}

/// The inputs of [`Preview::isolate`].
#[derive(Clone, Copy)]
pub struct PreviewOptions<'a> {
    /// The domain below which previews get their hosts.
    pub domain: &'a str,
    /// The source's own domain, which identifies the web service.
    pub web: Option<&'a WebDomain>,
    /// Secret values, by the secret's key or by the name in its `environment`.
    pub secrets: &'a Variables,
    /// Adds the source's access rules to the routes of each service, while they still have the branch's hosts.
    pub protect: &'a dyn Fn(&mut ServiceRoutes),
}

/// The routes of each service, by its key.
pub type ServiceRoutes = BTreeMap<String, Vec<String>>;

/// A volume that starts as a clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeClone {
    pub from: String,
    pub to: String,
}

/// The ASCII words of a text, joined by single hyphens. Never empty.
fn slug(text: &str, bytes_max: usize) -> String {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut slug = Vec::from_iter(words).join("-").to_ascii_lowercase();
    slug.truncate(bytes_max);
    if slug.is_empty() { "x".to_owned() } else { slug.trim_end_matches('-').to_owned() }
}

/// The entries of the mapping at `key`.
fn entries_mut<'a>(node: &'a mut Node, key: &str) -> impl Iterator<Item = (&'a String, &'a mut Node)> + use<'a> {
    node.map_mut().get_mut(key).map(Node::map_mut).into_iter().flatten()
}

fn remove_keys(map: &mut Map, keys: &[&str]) {
    map.retain(|key, _| !keys.contains(&key.as_str()));
}

fn set_text(node: &mut Node, key: &str, text: String) {
    let value = Node::from_text(&node.location, text);
    node.map_mut().insert(key.to_owned(), value);
}

fn isolate_service(service: &mut Node, source: &str) {
    // Labels such as `domain`, `app` and `follow-tag` have effects outside the project.
    let mut labels = Node::new(&service.location, Value::Null);
    set_text(&mut labels, PREVIEW_LABEL, source.to_owned());
    service.map_mut().insert("labels".to_owned(), labels);
    service.map_mut().remove("ports");
    remove_keys(service.map_mut(), &PROTECTION_KEYS);
    // Pulling again would move a tag that the source's services use.
    if !matches!(service.text_of("pull_policy"), Some("never" | "build")) {
        service.map_mut().remove("pull_policy");
    }
    if let Some(deploy) = service.map_mut().get_mut("deploy") {
        deploy.map_mut().remove("labels");
    }
    for (_, network) in entries_mut(service, "networks").filter(|(_, network)| network.map().is_some()) {
        remove_keys(network.map_mut(), &["ipv4_address", "ipv6_address"]);
    }
    if let Some(Node { value: Value::List(mounts), .. }) = service.map_mut().get_mut("volumes") {
        mounts.iter_mut().for_each(|mount| remove_keys(mount.map_mut(), &PROTECTION_KEYS));
    }
}

/// Reads each secret from a variable of its own, unless the branch supplies it and `values` does not.
fn supply_secrets(project: &mut Project, values: &Variables) {
    for (number, (key, secret)) in entries_mut(&mut project.root, "secrets").enumerate() {
        let value = values.get(key).or_else(|| values.get(secret.text_of("environment")?));
        if value.is_some() || secret.get("file").or(secret.get("environment")).is_none() {
            let variable = format!("SMARTNODE_PREVIEW_SECRET_{number}");
            project.variables.remove(&variable);
            project.variables.extend(value.map(|value| (variable.clone(), value.clone())));
            secret.map_mut().remove("file");
            set_text(secret, "environment", variable);
        }
    }
}

/// The volume and the path of a mount.
fn split_mount(mount: &str) -> (&str, &str) {
    let mut parts = mount.split(':');
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

impl Preview {
    /// `branch` can be any text.
    pub fn new(source: &str, branch: &str) -> Self {
        let hash = format!("{:08x}", fnv1a(&format!("{source}/{branch}")) as u32);
        let prefix = slug(source, PREFIX_BYTES_MAX);
        let name = format!("{prefix}-{}--{hash}", slug(branch, READABLE_BYTES_MAX - prefix.len()));
        Preview { source: source.to_owned(), name, label: format!("{}-{hash}", slug(branch, READABLE_BYTES_MAX)) }
    }

    /// The preview's main host name.
    pub fn host(&self, domain: &str) -> String {
        format!("{}.{domain}", self.label)
    }

    /// The variables that describe the preview to its file or app.
    pub fn variables(&self, domain: &str) -> Variables {
        [(SOURCE_VARIABLE.to_owned(), self.source.clone()), (HOST_VARIABLE.to_owned(), self.host(domain))].into()
    }

    /// The name of one of the preview's resources.
    pub fn resource(&self, key: &str) -> String {
        sanitize(&format!("{}-{key}", self.name))
    }

    /// Whether a service, volume, network, secret or image belongs to the preview. Those of an app start with `app-`.
    pub fn owns(&self, name: &str) -> bool {
        let is_own = |name: &str| name.strip_prefix(&self.name).is_some_and(|it| it.is_empty() || it.starts_with('-'));
        is_own(name) || name.strip_prefix("app-").is_some_and(is_own)
    }

    /// Rewrites a project that was loaded under the preview's name.
    ///
    /// # Errors
    /// The project has no route, and its web service is unclear.
    pub fn isolate(&self, project: &mut Project, options: PreviewOptions<'_>) -> Result<()> {
        self.move_routes(project, options)?;
        let root = &mut project.root;
        root.map_mut().remove("x-protect");
        set_text(root, PREVIEW_KEY, self.source.clone());
        entries_mut(root, "services").for_each(|(_, service)| isolate_service(service, &self.source));
        for kind in ["networks", "volumes", "secrets"] {
            for (key, declared) in entries_mut(root, kind) {
                // Subnets cannot overlap within a tenant.
                remove_keys(declared.map_mut(), &["external", "ipam"]);
                remove_keys(declared.map_mut(), &PROTECTION_KEYS);
                set_text(declared, "name", format!("{}_{key}", self.name));
            }
        }
        supply_secrets(project, options.secrets);
        Ok(())
    }

    /// Gives each route a host of the preview. Paths, ports and access rules stay.
    fn move_routes(&self, project: &mut Project, options: PreviewOptions<'_>) -> Result<()> {
        let (mut routes, host) = (Routes::read(project), self.host(options.domain));
        // A redirect would send visitors to the source's domain.
        routes.0.values_mut().for_each(|all| all.retain(|route| !route.is_redirect()));
        let shortest = routes.0.values().flatten().min_by_key(|route| (route.path.len(), route.host.len()));
        let main = match (options.web, shortest.map(|route| route.host.clone())) {
            (None, Some(main)) => main,
            (web, _) => {
                let web = web.cloned().unwrap_or(WebDomain { host: host.clone(), ..WebDomain::default() });
                routes.add(project, &web)?;
                web.host
            }
        };
        let mut texts = ServiceRoutes::new();
        for (key, all) in &routes.0 {
            texts.insert(key.clone(), all.iter().map(Route::to_text).collect());
        }
        (options.protect)(&mut texts);
        for (key, all) in texts {
            routes.0.insert(key, all.iter().map(|text| Route::parse(text)).collect());
        }
        let mut hosts = BTreeMap::from([(main, host.clone())]);
        for route in routes.0.values_mut().flatten() {
            let prefix = slug(route.host.split('.').next().unwrap_or_default(), PREFIX_BYTES_MAX);
            let mut new = format!("{prefix}-{host}");
            if hosts.values().any(|taken| *taken == new) {
                new = format!("{}-{new}", hosts.len());
            }
            route.host = hosts.entry(route.host.clone()).or_insert(new).clone();
        }
        routes.0.keys().for_each(|key| routes.write(project, key));
        Ok(())
    }

    /// Verifies that a plan names nothing outside the preview.
    ///
    /// # Errors
    /// Names the first such resource.
    pub fn check(&self, plan: &Plan, domain: &str) -> Result<()> {
        let machines = || plan.services.iter().map(|service| &service.machine);
        let mut names = vec![plan.project.as_str()];
        names.extend(plan.services.iter().map(|it| it.name.as_str()));
        names.extend(plan.builds.iter().map(|it| it.image.as_str()));
        for machine in machines() {
            names.extend(machine.networks.iter().map(|it| it.network.as_str()));
            names.extend(machine.volumes.iter().map(|it| split_mount(it).0));
            names.extend(machine.secrets.values().map(String::as_str));
        }
        let host = self.host(domain);
        let mut hosts = machines().flat_map(|it| &it.domains).map(|route| Route::parse(route).host);
        let foreign = names.into_iter().find(|name| !self.owns(name)).map(str::to_owned);
        let foreign = foreign.or_else(|| hosts.find(|it| *it != host && !it.ends_with(&format!("-{host}"))));
        match foreign.or_else(|| Some(format!("port {}", machines().find_map(|it| it.publish.first())?.host_port))) {
            Some(foreign) => Err(ComposeError::new(format!("preview {} may not use {foreign}", self.name))),
            None => Ok(()),
        }
    }

    /// Pairs the source's volumes with those that the preview mounts at the same path of the same service. `mounts` has
    /// the mounts of the source's deployed services, by their names. Directories of the branch are not replaced.
    pub fn clones(&self, plan: &Plan, mounts: &BTreeMap<String, Vec<String>>) -> Vec<VolumeClone> {
        let mut clones: Vec<VolumeClone> = Vec::new();
        for service in &plan.services {
            for mount in mounts.get(&sanitize(&format!("{}-{}", self.source, service.key))).into_iter().flatten() {
                let (from, path) = split_mount(mount);
                let own = service.machine.volumes.iter().map(|it| split_mount(it)).find(|own| own.1 == path);
                let to = match own.and_then(|own| plan.volumes.iter().find(|volume| volume.name == own.0)) {
                    Some(volume) if volume.filled_from.is_some() || volume.is_scratch() => continue,
                    // The source's volume has an enclosing directory.
                    Some(volume) if volume.folder.is_some() && mount.contains(":subpath=") => continue,
                    Some(volume) => volume.name.clone(),
                    // The image declares the volume.
                    None if from.contains('#') => per_machine_volume(&service.name, path),
                    None => continue,
                };
                for number in (1..=service.replicas.min(CLONED_REPLICAS_MAX)).map(|number| number.to_string()) {
                    let (from, to) = (from.replace('#', &number), to.replace('#', &number));
                    if clones.iter().any(|clone| clone.to == to) {
                        break;
                    }
                    clones.push(VolumeClone { from, to });
                }
            }
        }
        clones
    }
}
