//! The git repositories that operators have added to the catalog.

use fabric::model::Name;

use super::put_or_delete;
pub use crate::command::CatalogSourceV1 as CatalogSource;
use crate::command::{Command, Policy, PolicyKey, PolicyKind};
use crate::state::State;

impl State {
    /// The sources with their names, sorted by name.
    pub fn catalog_sources(&self) -> impl Iterator<Item = (&str, &CatalogSource)> {
        self.policies_of(PolicyKind::CatalogSource).filter_map(|record| {
            let Policy::CatalogSource(source) = &record.policy else { return None };
            Some((record.key.name.as_str(), &**source))
        })
    }
}

/// Sets or deletes a source.
pub fn set_source(name: &Name, source: Option<CatalogSource>) -> Command {
    let key = PolicyKey::new(PolicyKind::CatalogSource, None, name.as_str());
    put_or_delete(key, source.map(Box::new).map(Policy::CatalogSource))
}
