//! A tenant's KV namespaces, databases, buckets and queues, which its apps bind by their ids in the wrangler file.
//!
//! Each version's image has the app's [`Record`], so the record follows the app into backups and to other sites. The
//! image `app-NAME-stores` keeps it after the app is deleted. This module reads the records, and `plan` decides.

mod plan;

use std::collections::{BTreeMap, BTreeSet};

use fabric::Code;
use fabric::model::KV_LINKS_MAX;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{APP_LABEL, AppSettings, Image, parse_name};

use self::plan::{Input, Other, Plan};
use super::manifest::Manifest;
use super::object_keys::ObjectKeys;
use super::service::{Service, image_name, versions};
use super::store_record::{Identity, Kind, Record, Store};
use super::version::{self, WorkerInfo};
use super::{copies, database, home};
use crate::client::{self, DeployJob};
use crate::context::{AppImage, ImageFile};

/// The one file of the image that keeps a record.
pub(crate) const RECORD_FILE: &str = "/stores.json";

pub(crate) fn record_image(app: &str) -> String {
    format!("app-{app}-stores")
}

/// The app whose record an image keeps.
pub(crate) fn record_owner(image: &str) -> Option<&str> {
    image.strip_prefix("app-")?.strip_suffix("-stores")
}

/// Keeps a record beyond the app's versions.
pub(crate) async fn retain(job: &DeployJob<'_>, app: &str, record: &Record) -> Result<()> {
    let variable = WorkerInfo { stores: Some(record.clone()), ..WorkerInfo::default() }.to_variable()?;
    let chunks = job.context.store_chunks(serde_json::to_vec(record).unwrap_or_default()).await?;
    let files = vec![ImageFile { path: RECORD_FILE.to_owned(), mode: 0o644, chunks }];
    job.context.pack_app_image(&record_image(app), &AppImage { files, borrowed: vec![], env: vec![variable] }).await
}

/// The record of the app's newest version that has one, or else the retained one.
pub(crate) async fn latest(job: &DeployJob<'_>, app: &str) -> Result<Option<Record>> {
    let images = versions(job, app).await?.into_iter().rev().map(|version| image_name(app, version.number));
    for image in images.chain([record_image(app)]) {
        if let Some(record) = version::read_image(job, &image).await?.and_then(|(_, info)| info.stores) {
            return Ok(Some(copies::own_record(record, job.find::<Service>(app).await?.as_ref())));
        }
    }
    Ok(None)
}

/// The records of the tenant's other apps, including deleted ones and those whose first deployment is running.
async fn read_others(job: &DeployJob<'_>, own: &str) -> Result<Vec<Other>> {
    let (services, images): (Vec<Service>, Vec<Image>) = (job.list(Some(APP_LABEL)).await?, job.list(None).await?);
    let mut newest: BTreeMap<&str, (u32, &Image)> = BTreeMap::new();
    for image in images.iter().filter(|image| image.reference.is_none()) {
        let version = image.name.strip_prefix("app-").and_then(|name| name.rsplit_once('-'));
        let version = version.and_then(|(app, number)| Some((app, number.parse().ok()?)));
        let Some((app, number)) = version.or(record_owner(&image.name).map(|app| (app, 0))) else { continue };
        if app != own && newest.get(app).is_none_or(|(known, _)| *known < number) {
            newest.insert(app, (number, image));
        }
    }
    let mut others = Vec::new();
    for (app, (number, image)) in newest {
        let unreadable = |failure: Failure| failure.hint(format!("app {app} may have stores that this app binds"));
        let Some((_, info)) = version::read_image(job, &image.name).await.map_err(unreadable)? else { continue };
        let main = services.iter().find(|service| service.name == app && service.is_app());
        let mut record = copies::own_record(info.record(), main);
        if main.is_some_and(copies::is_copy) {
            record.stores.iter_mut().for_each(|store| store.is_consumed = false);
        }
        if number == 0 && !job.exists(client::Kind::Volume, &database::volume_name(app)).await? {
            record.stores.retain(|store| store.kind == Kind::Kv);
        }
        let serves = |service: &&Service| database::is_enabled(service) && (info.workerd.is_some() || info.is_static);
        let server = services.iter().find(|service| home::is_companion(service, app)).or(main.filter(serves));
        let (key, is_deployed) = (server.and_then(home::key_of), main.is_some());
        let (app, project) = (app.to_owned(), info.project);
        others.push(Other { app, project, record, is_deployed, key, revision: image.revision });
    }
    Ok(others)
}

async fn has_keys(job: &DeployJob<'_>, app: &str, store: &Store) -> Result<bool> {
    let home = parse_name("app", store.home.as_deref().unwrap_or(app))?;
    job.has_keys(smartnode_kv::namespace::store_name(&home, &store.name)?.as_str()).await
}

/// An app as a deployment finds it.
pub(crate) struct Current<'a> {
    pub name: &'a str,
    pub service: Option<&'a Service>,
    /// `None` for a version without a manifest.
    pub info: Option<&'a WorkerInfo>,
    pub settings: &'a AppSettings,
}

/// The stores of a new version.
pub(crate) struct Placed {
    pub record: Record,
    /// The keys of the other apps whose volumes the version uses.
    pub keys: BTreeMap<String, String>,
    pub claim: Claim,
    pub notes: Vec<String>,
}

/// The stores of which a version becomes the home.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Claim {
    stores: Vec<Store>,
    /// The newest record that the plan considered.
    revision: u64,
}

impl Claim {
    /// Call this after creating the version's image. Of two deployments that create the same store at the same time,
    /// at least the later one then sees the other.
    pub(crate) async fn confirm(&self, job: &DeployJob<'_>, app: &str) -> Result<()> {
        if self.stores.is_empty() {
            return Ok(());
        }
        let mut others = read_others(job, app).await?;
        others.retain(|other| other.revision > self.revision);
        let Some((store, other)) = plan::find_duplicate(&self.stores, &others) else { return Ok(()) };
        let message = format!("a deployment of app {other} created {} at the same time", store.describe());
        Err(Failure::new(Code::Conflict, message).hint("deploy again when that deployment has finished"))
    }
}

impl Current<'_> {
    fn unbind(&self) -> &[String] {
        self.settings.unbind.as_deref().unwrap_or_default()
    }

    /// Whether the app is a restored copy, also after the request.
    pub(crate) fn is_copy(&self) -> bool {
        self.service.is_some_and(copies::is_copy) && self.settings.private_stores != Some(false)
    }

    /// The stores that the running version binds.
    fn running(&self) -> Record {
        let mut record = self.info.map(WorkerInfo::record).unwrap_or_default();
        if let Some(service) = self.service.filter(|_| self.info.is_none_or(|info| info.stores.is_none())) {
            record.add_defaults(database::has_volume(service), self.info.is_some());
        }
        copies::own_record(record, self.service)
    }

    /// The stores that the app has had. Without a record, any data under a binding's name is its own.
    async fn earlier(&self, job: &DeployJob<'_>, declared: &[Store]) -> Result<Record> {
        let has_volume = job.exists(client::Kind::Volume, &database::volume_name(self.name)).await?;
        let mut record = match latest(job, self.name).await? {
            Some(record) => record,
            None if self.service.is_some() => self.running(),
            None => {
                let own = declared.iter().filter(|store| store.kind != Kind::Queue);
                let stores = own.map(|store| Store { identity: Identity::default(), ..store.clone() }).collect();
                Record { stores, is_private: false }
            }
        };
        if self.info.is_some() {
            record.follow(&self.running());
        }
        let mut kept = Vec::new();
        for store in record.stores {
            let gets_id = |it: &Store| it.identity.text().is_some() && store.bindings.contains(&it.name);
            let is_empty = match store.kind {
                _ if store.home.is_some() => false,
                Kind::Kv if store.identity.text().is_none() && declared.iter().any(gets_id) => {
                    !has_keys(job, self.name, &store).await?
                }
                Kind::Kv => false,
                Kind::D1 | Kind::R2 | Kind::Queue => !has_volume,
            };
            kept.extend((!is_empty).then_some(store));
        }
        record.stores = kept;
        record.is_private = self.settings.private_stores.unwrap_or(record.is_private);
        Ok(record)
    }

    /// Refuses a version after which no app would bind some data, unless the request names that data.
    async fn check_unbound(&self, job: &DeployJob<'_>, stores: Vec<&Store>, classes: Vec<String>) -> Result<()> {
        let mut left: Vec<(String, String)> = Vec::new();
        for store in stores {
            if store.kind != Kind::Kv || has_keys(job, self.name, store).await? {
                left.push((store.describe(), store.bindings.first().unwrap_or(&store.name).clone()));
            }
        }
        let advice = match (left.is_empty(), classes.is_empty()) {
            (true, true) => return Ok(()),
            (true, false) => "add a migration with renamed_classes or deleted_classes",
            (false, _) => "restore the binding with its id; after that deployment, it can be renamed",
        };
        left.extend(classes.into_iter().map(|class| (format!("Durable Object class {class}"), class)));
        let (subjects, names): (Vec<String>, Vec<String>) = left.into_iter().unzip();
        let subjects = subjects.join(", ");
        let message = format!("the new version would leave the data of {subjects} unbound");
        let hint = format!("{advice}. To deploy without that data, pass --unbind {}", names.join(" --unbind "));
        Err(Failure::new(Code::Conflict, message).hint(hint))
    }

    /// The running version's classes whose storage is not among `keys`.
    fn unbound_classes(&self, keys: &ObjectKeys, deleted: &[String]) -> Vec<String> {
        let mut classes = self.info.map(WorkerInfo::class_keys).unwrap_or_default();
        classes.retain(|class, key| {
            let is_named = deleted.contains(class) || deleted.contains(key) || self.unbind().contains(class);
            !is_named && !keys.values().any(|it| it == key)
        });
        classes.into_keys().collect()
    }

    /// Checks a new version without a manifest, which has only `env.KV` and `env.DB`.
    pub(crate) async fn check_plain(&self, job: &DeployJob<'_>) -> Result<()> {
        if self.info.is_none() {
            return Ok(());
        }
        let (running, mut record) = (self.running(), Record::default());
        let others = read_others(job, self.name).await?;
        record.add_defaults(true, false);
        let unbind = self.unbind();
        let input = Input { app: self.name, declared: &[], dead_letters: &[], others: &others, unbind };
        let stores = plan::unbound(&input, &running, &Plan { record, created: vec![], notes: vec![] }, true);
        self.check_unbound(job, stores, self.unbound_classes(&ObjectKeys::new(), &[])).await
    }

    /// Locates the stores of a manifest. `variables` has the names of the version's variables and secrets. With
    /// `has_default_kv`, the app has `env.KV` without a binding.
    pub(crate) async fn place(
        &self,
        job: &DeployJob<'_>,
        (manifest, project): (&Manifest, Option<&str>),
        variables: &BTreeSet<String>,
        has_default_kv: bool,
    ) -> Result<Placed> {
        let declared = manifest.declared_stores(variables);
        let running = self.running();
        let mut earlier = self.earlier(job, &declared).await?;
        // The records of other apps matter only for stores with an identity.
        let is_identified = |store: &Store| store.identity.text().is_some() || store.home.is_some();
        let needs_others = declared.iter().chain(&running.stores).chain(&earlier.stores).any(is_identified);
        let mut others = if needs_others { read_others(job, self.name).await? } else { Vec::new() };
        let mut notes = Vec::new();
        if let Some(project) = project.filter(|_| self.settings.private_stores.is_none()) {
            notes.extend(plan::separate_namesakes((self.name, project), &declared, &mut earlier, &mut others));
        }
        if self.is_copy() {
            // Its messages do not follow the original's consumer.
            others.iter_mut().flat_map(|other| &mut other.record.stores).for_each(|store| store.is_consumed = false);
        }
        let (dead_letters, unbind) = (&manifest.dead_letters(), self.unbind());
        let input = Input { app: self.name, declared: &declared, dead_letters, others: &others, unbind };
        let plan = plan::plan(&input, earlier)?;
        let classes = self.unbound_classes(&manifest.class_keys(), &manifest.deleted_classes);
        let stores = plan::unbound(&input, &running, &plan, has_default_kv);
        self.check_unbound(job, stores, classes).await?;
        let Plan { record, mut created, notes: planned } = plan;
        notes.extend(planned);
        if record.kv_links(self.name).len() > KV_LINKS_MAX {
            let message = format!("shared and renamed KV bindings exceed the limit of {KV_LINKS_MAX}");
            return Err(Failure::new(Code::Invalid, message));
        }
        let is_home = |app: &String| record.bound().any(|it| it.kind != Kind::Kv && it.home.as_ref() == Some(app));
        let keys = others.iter().filter(|it| is_home(&it.app)).filter_map(|it| Some((it.app.clone(), it.key.clone()?)));
        created.retain(|store| !record.is_private && store.identity.text().is_some());
        let claim = Claim { stores: created, revision: others.iter().map(|other| other.revision).max().unwrap_or(0) };
        Ok(Placed { keys: keys.collect(), record, claim, notes })
    }
}
