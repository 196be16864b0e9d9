//! Stores and services that an app shares with other apps, and the effect of a restore on them.

use fabric::model::Name;
use raft_store::policies::units::{Unit, UnitKind};
use smartnode_api_types::ops;
use smartnode_api_types::types::{APP_LABEL, AppBinding};

use super::definition::Definition;
use crate::handle::Protect;

/// `None` for a binding to anything but a store on a volume.
fn store_noun(binding: &AppBinding) -> Option<&'static str> {
    match binding.kind.as_str() {
        "d1" => Some("database"),
        "r2" => Some("bucket"),
        "queue" | "queue-consumer" => Some("queue"),
        _ => None,
    }
}

/// Describes the effect of one of the original's links on a copy. A copy has its own KV namespaces.
fn describe_link(copy: &str, link: &AppBinding) -> Option<String> {
    let (name, app) = (&link.name, link.app.as_ref()?);
    Some(match link.kind.as_str() {
        "queue-consumer" => format!("{copy} does not consume queue {name}, which stays with the original"),
        "service" => format!("warning: env.{name} of {copy} still calls app {app}"),
        _ => format!(
            "warning: env.{name} of {copy} is still the live {} of app {app}; for an empty one, run `smartnode app \
             deploy --name {copy} --unbind {name}`",
            store_noun(link)?
        ),
    })
}

impl Definition {
    /// Describes what this renamed unit still shares with other apps.
    pub(super) fn copy_notes(&self) -> Vec<String> {
        let copy = &self.unit.name;
        match &self.links {
            Some(links) => links.iter().filter_map(|link| describe_link(copy, link)).collect(),
            None if self.unit.kind == UnitKind::App => {
                vec![format!("warning: {copy} may share stores with other apps; see `smartnode app inspect {copy}`")]
            }
            None => Vec::new(),
        }
    }
}

impl Protect {
    /// An app's bindings that other apps serve. `None` if it is not an app, or its image cannot be read.
    pub(super) async fn links_of(&self, tenant: &Name, app: &str) -> Option<Vec<AppBinding>> {
        let app = self.call(&self.controller_caller(tenant), ops::GetApp::at(tenant.as_str(), app)).await.ok()?.item;
        app.engine.map(|_| app.bindings.into_iter().filter(|binding| binding.app.is_some()).collect())
    }

    /// Describes the shared stores that a restore in place changes for other apps, and those that it omits.
    pub(super) async fn shared_store_notes(&self, definition: &Definition) -> Vec<String> {
        let unit @ Unit { tenant, kind: UnitKind::App, name } = &definition.unit else { return Vec::new() };
        let omitted = |link: &AppBinding| {
            Some(format!(
                "{} {} is not restored, because app {} has it",
                store_noun(link)?,
                link.name,
                link.app.as_ref()?
            ))
        };
        let mut notes: Vec<String> = definition.links.iter().flatten().filter_map(omitted).collect();
        let others: Vec<String> = self.read(|state| {
            let labels = state.services_of(tenant).map(|it| (it.name.to_string(), &it.spec.machine.labels));
            let apps = labels.filter(|(service, labels)| labels.get(APP_LABEL) == Some(service) && service != name);
            apps.map(|(service, _)| service).collect()
        });
        for other in others.iter().filter(|_| !definition.volumes.is_empty()) {
            let links = self.links_of(tenant, other).await.unwrap_or_default();
            let shared = links.iter().filter(|link| link.app.as_ref() == Some(name));
            let stores = Vec::from_iter(shared.filter_map(|it| Some(format!("{} {}", store_noun(it)?, it.name))));
            if !stores.is_empty() {
                notes
                    .push(format!("warning: restoring {unit} also changes data of app {other}: {}", stores.join(", ")));
            }
        }
        notes
    }
}
