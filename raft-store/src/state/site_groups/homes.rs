//! The home of a group: the site that was its primary when its standby was created. A failback returns it there.
//!
//! A group's released record has no field for this, so each site stores it as the group's origin.

use fabric::model::Name;

use crate::command::{Policy, PolicyKey, PolicyKind, SiteGroup};
use crate::state::{PolicyRecord, State};

fn home_key(group: &PolicyKey) -> PolicyKey {
    PolicyKey::new(PolicyKind::SiteOrigin, group.tenant.as_ref(), &format!("standby/{}", group.name))
}

impl State {
    /// Whether this site is a group's home. `None` for the copy that a move leaves behind, and for a standby that
    /// version 0.5 has promoted.
    pub fn is_group_home(&self, key: &PolicyKey) -> Option<bool> {
        match self.policies.get(&home_key(key)).map(|record| &record.policy) {
            Some(Policy::SiteOrigin(sites)) => Some(sites.is_empty()),
            _ => None,
        }
    }

    /// Makes the primary's site the home, unless the group has one or is not synced.
    pub(super) fn record_group_home(&mut self, key: &PolicyKey, group: &SiteGroup) {
        if !self.has_site_safety() || group.interval_ms == 0 || self.is_group_home(key).is_some() {
            return;
        }
        let sites: Vec<Name> = Vec::from_iter((!group.ownership.phase.is_owner()).then(|| group.site.clone()));
        let (key, policy, revision) = (home_key(key), Policy::SiteOrigin(sites), self.revision());
        let record = PolicyRecord { key: key.clone(), policy, set_by: None, watermark: 0, problem: None, revision };
        self.policies.insert(key, record.into());
    }

    pub(super) fn forget_group_home(&mut self, key: &PolicyKey) {
        self.policies.remove(&home_key(key));
    }
}
