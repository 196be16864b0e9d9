//! Stores and services that an app shares with other apps, and the effect of a restore on them.

use fabric::model::Name;
use raft_store::policies::units::{Unit, UnitKind};
use raft_store::state::State;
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

/// Such as `database DB`.
fn describe_store(binding: &AppBinding) -> Option<String> {
    Some(format!("{} {}", store_noun(binding)?, binding.name))
}

/// Describes the effect of one of the original's links on a copy. A copy has its own KV namespaces.
fn describe_link(copy: &str, link: &AppBinding) -> Option<String> {
    let name = &link.name;
    let app = link.app.as_ref()?;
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

/// The warning about an app that may use stores of the restored `unit`. `links` is `None` if they could not be read.
fn describe_dependant(unit: &Unit, other: &str, links: Option<&[AppBinding]>) -> Option<String> {
    let Some(links) = links else {
        return Some(format!(
            "warning: restoring {unit} may also change data of app {other}, whose bindings could not be read"
        ));
    };
    let shared = links.iter().filter(|link| link.app.as_ref() == Some(&unit.name));
    let stores: Vec<String> = shared.filter_map(describe_store).collect();
    if stores.is_empty() {
        return None;
    }
    Some(format!("warning: restoring {unit} also changes data of app {other}: {}", stores.join(", ")))
}

/// Describes the stores that a backup lacks, because other apps have them.
fn omitted_store_notes(definition: &Definition) -> Vec<String> {
    let unit = &definition.unit;
    let Some(links) = &definition.links else {
        return vec![format!(
            "warning: the backup does not say whether {unit} uses stores of other apps, which it omits"
        )];
    };
    let mut notes = Vec::new();
    for link in links {
        if let Some(store) = describe_store(link)
            && let Some(app) = &link.app
        {
            notes.push(format!("{store} is not restored, because app {app} has it"));
        }
    }
    notes
}

/// The names of the other apps in a unit's tenant.
fn other_apps(state: &State, unit: &Unit) -> Vec<String> {
    let mut apps = Vec::new();
    for service in state.services_of(&unit.tenant) {
        let name = service.name.to_string();
        if name != unit.name && service.spec.machine.labels.get(APP_LABEL) == Some(&name) {
            apps.push(name);
        }
    }
    apps
}

impl Protect {
    /// An app's bindings that other apps serve. `None` if they are unknown, which callers must not treat as no links.
    pub(super) async fn links_of(&self, tenant: &Name, app: &str) -> Option<Vec<AppBinding>> {
        let app = match self.call(&self.controller_caller(tenant), ops::GetApp::at(tenant.as_str(), app)).await {
            Ok(response) => response.item,
            Err(error) => {
                tracing::warn!(%tenant, app, %error, "failed to read the bindings of an app");
                return None;
            }
        };
        // The response lacks the engine if the image is unavailable.
        app.engine.as_ref()?;
        Some(app.bindings.into_iter().filter(|binding| binding.app.is_some()).collect())
    }

    /// Describes the shared stores that a restore in place changes for other apps, and those that it omits.
    pub(super) async fn shared_store_notes(&self, definition: &Definition) -> Vec<String> {
        let unit = &definition.unit;
        if unit.kind != UnitKind::App {
            return Vec::new();
        }
        let mut notes = omitted_store_notes(definition);
        if definition.volumes.is_empty() {
            return notes;
        }
        let others = self.read(|state| other_apps(state, unit));
        for other in others {
            let links = self.links_of(&unit.tenant, &other).await;
            notes.extend(describe_dependant(unit, &other, links.as_deref()));
        }
        notes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_with_unreadable_bindings_gets_a_warning() {
        let unit = Unit { tenant: "default".parse().unwrap(), kind: UnitKind::App, name: "shop".to_owned() };
        let link = |app: &str| AppBinding {
            name: "DB".into(),
            kind: "d1".into(),
            app: Some(app.into()),
            ..AppBinding::default()
        };
        let warning = |links: Option<&[AppBinding]>| describe_dependant(&unit, "admin", links).unwrap_or_default();
        assert!(warning(None).contains("may also change data of app admin"));
        assert!(warning(Some(&[link("shop")])).ends_with("also changes data of app admin: database DB"));
        assert_eq!(warning(Some(&[link("other")])), "");
    }
}
