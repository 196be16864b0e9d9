//! An app's record of its stores. Each version inherits the record of the one before. This is a stored format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use smartnode_api_types::types::AppBinding;

use super::manifest::{QUEUE, QUEUE_CONSUMER};

/// The bindings that an app can have without declaring them.
pub(super) const DEFAULTS: [(Kind, &str); 2] = [(Kind::Kv, "KV"), (Kind::D1, "DB")];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    #[default]
    Kv,
    D1,
    R2,
    Queue,
}

impl Kind {
    /// Parses [`AppBinding::kind`].
    pub(crate) fn of(binding: &AppBinding) -> Option<Self> {
        match binding.kind.as_str() {
            "kv" => Some(Kind::Kv),
            "d1" => Some(Kind::D1),
            "r2" => Some(Kind::R2),
            QUEUE | QUEUE_CONSUMER => Some(Kind::Queue),
            _ => None,
        }
    }

    pub(crate) fn noun(self) -> &'static str {
        match self {
            Kind::Kv => "KV namespace",
            Kind::D1 => "database",
            Kind::R2 => "bucket",
            Kind::Queue => "queue",
        }
    }
}

/// Follows `smartnode_js_engine::placement::StoreId`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Identity {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
}

impl Identity {
    pub(crate) fn text(&self) -> Option<&str> {
        self.id.as_deref().or(self.label.as_deref())
    }

    /// Ids decide. Labels do only until both sides have an id.
    pub(super) fn matches(&self, other: &Identity) -> bool {
        match (&self.id, &other.id) {
            (Some(own), Some(other)) => own == other,
            _ => self.label.is_some() && self.label == other.label,
        }
    }
}

fn is_false(flag: &bool) -> bool {
    !flag
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Store {
    pub kind: Kind,
    /// The app that holds the data. `None` is the app of this record, so a copy under another name keeps its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub home: Option<String>,
    /// The name at the home. It never changes.
    pub name: String,
    #[serde(flatten)]
    pub identity: Identity,
    /// The names in `env` of the last version that bound the store.
    pub bindings: Vec<String>,
    /// Only earlier versions bound the store.
    #[serde(skip_serializing_if = "is_false")]
    pub is_unbound: bool,
    #[serde(skip_serializing_if = "is_false")]
    pub is_consumed: bool,
    #[serde(skip_serializing_if = "is_false")]
    pub is_on_s3: bool,
}

impl Store {
    /// The store that a binding has if nothing relates it to another.
    pub(crate) fn of(binding: &AppBinding) -> Option<Self> {
        let (kind, is_consumed) = (Kind::of(binding)?, binding.kind == QUEUE_CONSUMER);
        let target = binding.target.as_ref().filter(|_| matches!(kind, Kind::R2 | Kind::Queue));
        let name = target.unwrap_or(&binding.name).clone();
        let identity = Identity { id: (kind == Kind::Queue).then(|| name.clone()), label: None };
        let bindings = if is_consumed { vec![] } else { vec![binding.name.clone()] };
        Some(Store { kind, name, identity, bindings, is_consumed, ..Store::default() })
    }

    pub(super) fn is_at(&self, other: &Store) -> bool {
        (self.kind, &self.home, &self.name) == (other.kind, &other.home, &other.name)
    }

    /// A store in the record of `owner`, as `app` would record it.
    pub(super) fn seen_by(&self, app: &str, owner: &str) -> Store {
        let home = Some(self.home.as_deref().unwrap_or(owner)).filter(|home| *home != app);
        Store { home: home.map(str::to_owned), ..self.clone() }
    }

    /// Such as `database shop (env.DB)`.
    pub(super) fn describe(&self) -> String {
        let name = self.identity.label.as_deref().or(self.identity.text()).unwrap_or(&self.name);
        let bindings: Vec<String> = self.bindings.iter().map(|binding| format!("env.{binding}")).collect();
        let suffix = if bindings.is_empty() { String::new() } else { format!(" ({})", bindings.join(", ")) };
        format!("{} {name}{suffix}", self.kind.noun())
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    pub stores: Vec<Store>,
    /// The app does not look for its new stores in other apps, and they do not find its stores.
    #[serde(skip_serializing_if = "is_false")]
    pub is_private: bool,
}

impl Record {
    /// The stores of a version that has no record. Each binding had its own, but queues were at their consumer.
    pub(crate) fn of_bindings(bindings: &[AppBinding]) -> Self {
        let mut stores: Vec<Store> = Vec::new();
        for binding in bindings {
            let Some(store) = Store::of(binding).map(|it| Store { home: binding.app.clone(), ..it }) else { continue };
            match stores.iter_mut().find(|known| known.is_at(&store)) {
                Some(known) => {
                    known.bindings.extend(store.bindings);
                    known.is_consumed |= store.is_consumed;
                }
                None => stores.push(store),
            }
        }
        Record { stores, is_private: false }
    }

    /// Adds `env.KV`, and with a volume `env.DB`, unless the record has those stores or names.
    pub(super) fn add_defaults(&mut self, has_volume: bool, is_unbound: bool) {
        for (kind, name) in DEFAULTS.into_iter().filter(|(kind, _)| has_volume || *kind == Kind::Kv) {
            let store = Store { kind, name: name.into(), bindings: vec![name.into()], is_unbound, ..Store::default() };
            if !self.stores.iter().any(|it| it.is_at(&store) || it.bindings.contains(&store.name)) {
                self.stores.push(store);
            }
        }
    }

    /// Gives each binding the store that it has in the `running` version, which differs after a rollback or a preview.
    pub(super) fn follow(&mut self, running: &Record) {
        for store in running.bound().filter(|store| store.kind != Kind::Queue) {
            let known = self.stores.iter().position(|it| it.is_at(store)).map(|at| self.stores.remove(at));
            let identity = known.map(|it| it.identity).filter(|it| it.text().is_some());
            for other in self.stores.iter_mut().filter(|it| it.kind == store.kind) {
                other.bindings.retain(|binding| !store.bindings.contains(binding));
            }
            self.stores.insert(0, Store { identity: identity.unwrap_or(store.identity.clone()), ..store.clone() });
        }
    }

    pub(crate) fn bound(&self) -> impl Iterator<Item = &Store> {
        self.stores.iter().filter(|store| !store.is_unbound)
    }

    pub(crate) fn find(&self, binding: &AppBinding) -> Option<&Store> {
        match binding.kind == QUEUE_CONSUMER {
            true => self.bound().find(|store| store.is_consumed && store.name == binding.name),
            false => self.bound().find(|store| store.bindings.contains(&binding.name)),
        }
    }

    /// The `kv_links` of the version's machines.
    pub(crate) fn kv_links(&self, app: &str) -> BTreeMap<String, String> {
        let mut links = BTreeMap::new();
        for store in self.bound().filter(|store| store.kind == Kind::Kv) {
            for binding in store.bindings.iter().filter(|binding| store.home.is_some() || **binding != store.name) {
                links.insert(binding.clone(), format!("{}/{}", store.home.as_deref().unwrap_or(app), store.name));
            }
        }
        links
    }
}
