//! The tenants that may run machines with the builder's sandbox profile.

use fabric::model::Name;
use fabric::{Code, Refusal, reason};

use super::State;
use crate::command::Outcome;

impl State {
    pub(super) fn allow_builds(&mut self, tenant: &Name, allowed: bool) -> Outcome {
        if allowed {
            self.settings.extension.allow_builds.insert(tenant.clone());
        } else {
            self.settings.extension.allow_builds.remove(tenant);
        }
        let revision = self.revision();
        self.tenants.get_mut(tenant).into_iter().for_each(|record| record.revision = revision);
        Outcome::Done { revision }
    }

    /// Whether an operator has granted the profile to this tenant or one of its ancestors.
    pub fn allows_builds(&self, tenant: &Name) -> bool {
        self.self_and_ancestors(tenant).iter().any(|name| self.settings.extension.allow_builds.contains(name))
    }

    /// Like [`State::allows_builds`], with the refusal for a tenant that lacks the grant.
    pub fn check_builds(&self, tenant: &Name) -> Result<(), Refusal> {
        if self.allows_builds(tenant) {
            return Ok(());
        }
        Err(Refusal::new(Code::Denied, reason!(BuildsNotAllowed, tenant)).hint(reason!(RequestBuilds, tenant)))
    }
}
