//! The names of the secrets that wait for an app's first deployment. Their values are ordinary tenant secrets.

use fabric::model::Name;

use super::put_or_delete;
use crate::command::{Command, Policy, PolicyKey, PolicyKind};
use crate::state::State;

impl State {
    /// The keys of an app's staged secrets, sorted.
    pub fn staged_secrets(&self, tenant: &Name, app: &str) -> Vec<String> {
        let records = self.policies_in(PolicyKind::StagedSecret, Some(tenant)).into_iter();
        records.filter_map(|it| Some(it.key.name.strip_prefix(app)?.strip_prefix('/')?.to_owned())).collect()
    }
}

pub fn set_staged(tenant: &Name, app: &str, key: &str, is_staged: bool) -> Command {
    let key = PolicyKey::new(PolicyKind::StagedSecret, Some(tenant), &format!("{app}/{key}"));
    put_or_delete(key, is_staged.then_some(Policy::StagedSecret))
}
