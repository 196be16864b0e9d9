//! Changes of git sources.

use fabric::Refusal;
use fabric::model::{Name, git_follower_service};

use super::policies::policy_not_found;
use super::{State, check_revision};
use crate::command::{Actor, FollowerGrantV1, GitSourceActionV1, Policy, PolicyKey};

impl State {
    pub(super) fn apply_git_source(
        &mut self,
        actor: &Actor,
        key: &PolicyKey,
        action: &GitSourceActionV1,
    ) -> Result<(), Refusal> {
        let tenant = key.tenant.as_ref().ok_or_else(|| policy_not_found(key))?;
        let existing = self.git_source(tenant, &key.name).cloned();
        if existing.is_none() && !matches!(action, GitSourceActionV1::Set { .. }) {
            return Err(policy_not_found(key));
        }
        let mut source = existing.unwrap_or_default();
        match action {
            GitSourceActionV1::Set { settings, status, service_revision } => {
                source.grant = service_revision.map(|it| self.follower_grant(tenant, key, it)).transpose()?;
                source.settings.clone_from(settings);
                source.status = status.clone().unwrap_or(source.status);
                source.generation += 1;
                source.polls += 1;
            }
            GitSourceActionV1::Poll { retry } => {
                source.generation += u64::from(*retry);
                source.polls += 1;
            }
            GitSourceActionV1::Report { status } => source.status.clone_from(status),
        }
        self.put_policy(actor, key, &Policy::GitSource(Box::new(source)))
    }

    /// Fails if the service has changed since the caller wrote it.
    fn follower_grant(&self, tenant: &Name, key: &PolicyKey, revision: u64) -> Result<FollowerGrantV1, Refusal> {
        let name: Name = git_follower_service(&key.name).parse().map_err(|_| policy_not_found(key))?;
        let service = self.require_service(tenant, &name)?;
        check_revision(Some(revision), service.revision)?;
        Ok(FollowerGrantV1 { service_created_ms: service.created_ms, template: service.template })
    }

    /// Stops all followers, so that a restored cluster deploys nothing by itself.
    pub(crate) fn stop_followers(&mut self) {
        let services = self.git_source_names().filter_map(|(tenant, name)| self.follower_service(tenant, name));
        for (tenant, name) in services.map(|it| (it.tenant.clone(), it.name.clone())).collect::<Vec<_>>() {
            self.switch_service(&tenant, &name, false);
        }
    }
}
