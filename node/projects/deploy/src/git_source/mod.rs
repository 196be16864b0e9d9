//! Git sources: the admin API that stores them, and the service and socket of their followers.
//!
//! The daemon never contacts a repository. A source's follower is an ordinary service that polls, and deploys through
//! the admin API like any client. The ledger grants that access to one template of the service
//! (`raft_store::policies::git_sources`), so a change of the service ends it.

mod deletion;
mod follower;
mod sockets;

use std::sync::{Arc, Weak};

use fabric::model::{Name, parse_host};
use raft_store::policies::git_sources::{self as stored, GitSourceAction, change_source};
use raft_store::state::State;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Caller, Query, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{GitSettings, GitSource, GitStatus, List, PollGitSource, git_follower_service};

pub(crate) use self::sockets::serve_sockets;
use crate::client::to_json;
use crate::deployer::Deployer;
use crate::monitor::check_period;

const KIND: &str = "git source";

pub(crate) fn routes(handle: &Weak<Deployer>) -> Vec<Route> {
    vec![
        bind_method(ops::ListGitSources, handle, Deployer::list_git_sources),
        bind_method(ops::GetGitSource, handle, Deployer::get_git_source),
        bind_method(ops::PutGitSource, handle, Deployer::put_git_source),
        bind_method(ops::DeleteGitSource, handle, Deployer::delete_git_source),
        bind_method(ops::PollGitSource, handle, Deployer::poll_git_source),
        bind_method(ops::ReportGitStatus, handle, Deployer::report_git_status),
    ]
}

/// Why a source's follower cannot deploy.
fn problem(state: &State, tenant: &Name, name: &str) -> Option<String> {
    let service = git_follower_service(name);
    Some(match state.follower_service(tenant, name) {
        _ if state.granted_follower(tenant, name).is_some() => return None,
        None => format!("service {service} was deleted; to create it, set the source again"),
        Some(it) if it.options.stopped => format!("paused; to resume, run: smartnode service start {service}"),
        Some(_) => format!("service {service} was changed and has lost its access; to reset it, set the source again"),
    })
}

fn view(state: &State, tenant: &Name, name: &str, source: &stored::GitSource) -> GitSource {
    GitSource {
        name: name.to_owned(),
        settings: serde_json::from_str(&source.settings).unwrap_or_default(),
        status: serde_json::from_str(&source.status).unwrap_or_default(),
        generation: source.generation,
        polls: source.polls,
        service: git_follower_service(name),
        problem: problem(state, tenant, name),
    }
}

/// The follower is a member, so it can route only the tenant's own domains, even if an operator sets the source.
fn check_domains(state: &State, tenant: &Name, settings: &GitSettings) -> Result<()> {
    let hosts = settings.domain.iter().map(|it| &it.host).chain(settings.previews.iter().map(|it| &it.domain));
    for host in hosts.filter_map(|host| parse_host(host)) {
        state.check_domain_owner(tenant, &host, true)?;
    }
    Ok(())
}

/// Fails for a follower that has lost its access, even if its request began earlier.
pub(crate) fn check_follower(state: &State, caller: &Caller) -> Result<()> {
    match caller.git_source() {
        Some((tenant, name)) if state.granted_follower(tenant, name).is_none() => {
            Err(Failure::denied(format!("git source {name} was deleted or paused")))
        }
        _ => Ok(()),
    }
}

impl Deployer {
    fn find_git_source(&self, tenant: &Name, name: &str) -> Option<GitSource> {
        self.cluster.ledger().read(|state| Some(view(state, tenant, name, state.git_source(tenant, name)?)))
    }

    fn git_source(&self, tenant: &Name, name: &str) -> Result<GitSource> {
        self.find_git_source(tenant, name).ok_or_else(|| Failure::not_found(KIND, name))
    }

    async fn read_latest(&self, write: &Write) -> Result<()> {
        self.requests.prepare_read(&Read { caller: write.caller.clone(), linearizable: true }).await
    }

    async fn list_git_sources(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<GitSource>>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        self.requests.prepare_read(&read).await?;
        self.requests.check_tenant(tenant)?;
        let sources: Vec<(String, GitSource)> = self.cluster.ledger().read(|state| {
            state.git_sources_of(tenant).map(|(name, it)| (name.to_owned(), view(state, tenant, name, it))).collect()
        });
        let page = self.requests.paginate(&query, sources.into_iter());
        Ok(Json(List::from_page(page, |source: &GitSource| source.name.clone())))
    }

    async fn get_git_source(self: Arc<Self>, api: ApiState, read: Read, path: ResourcePath) -> Result<Json<GitSource>> {
        let tenant = api.authorize_tenant(&read.caller, &path.0)?;
        self.requests.prepare_read(&read).await?;
        self.git_source(&tenant, &path.1).map(Json)
    }

    async fn put_git_source(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(settings): JsonBody<GitSettings>,
    ) -> Result<Json<GitSource>> {
        let (tenant, name) = (&api.authorize_tenant(&write.caller, &path.0)?, path.1.as_str());
        settings.check(name)?;
        check_period(settings.stable_ms)?;
        self.read_latest(&write).await?;
        self.requests.check_tenant(tenant)?;
        self.cluster.ledger().read(|state| check_domains(state, tenant, &settings))?;
        let before = self.find_git_source(tenant, name);
        let moved = before.as_ref().filter(|before| before.settings.url != settings.url);
        let status =
            moved.map(|it| to_json(&GitStatus { host_key: None, error: None, ..it.status.clone() }).to_string());
        let set = |service_revision| {
            let (settings, status) = (to_json(&settings).to_string(), status.clone());
            change_source(tenant, name, GitSourceAction::Set { settings, status, service_revision })
        };
        // A source that the ledger rejects must not leave a service behind.
        let step = Write { idempotency: None, if_revision: None, ..write.clone() };
        self.requests.set_policy(&Write { dry_run: true, ..step.clone() }, set(None)).await?;
        let revision = self.provide_follower(&step, (tenant, name), &settings).await?;
        if write.dry_run {
            let (name, service) = (name.to_owned(), git_follower_service(name));
            return Ok(Json(GitSource { name, settings, service, problem: None, ..before.unwrap_or_default() }));
        }
        self.requests.set_policy(&write, set(revision)).await?;
        self.git_source(tenant, name).map(Json)
    }

    async fn delete_git_source(self: Arc<Self>, api: ApiState, write: Write, path: ResourcePath) -> Result<StatusCode> {
        let (tenant, name) = (&api.authorize_tenant(&write.caller, &path.0)?, path.1.as_str());
        self.read_latest(&write).await?;
        self.git_source(tenant, name)?;
        if !write.dry_run {
            self.end_git_source(&write.caller, tenant, name).await?;
        }
        Ok(StatusCode::NO_CONTENT)
    }

    async fn poll_git_source(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(PollGitSource { retry }): JsonBody<PollGitSource>,
    ) -> Result<Json<GitSource>> {
        let (tenant, name) = &api.authorize_resource(&write.caller, KIND, &path)?;
        self.requests.set_policy(&write, change_source(tenant, name.as_str(), GitSourceAction::Poll { retry })).await?;
        self.git_source(tenant, name.as_str()).map(Json)
    }

    async fn report_git_status(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(status): JsonBody<GitStatus>,
    ) -> Result<StatusCode> {
        let (tenant, name) = (&api.authorize_tenant(&write.caller, &path.0)?, path.1.as_str());
        if write.caller.git_source() != Some((tenant, name)) {
            return Err(Failure::denied("only the follower of a git source may report its status"));
        }
        status.check()?;
        let action = GitSourceAction::Report { status: to_json(&status).to_string() };
        self.requests.set_policy(&write, change_source(tenant, name, action)).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}

#[cfg(test)]
mod tests {
    use fabric::Code;
    use serde_json::json;
    use smartnode_api_types::backend::Rights;

    use super::*;

    #[test]
    fn source_needs_the_tenants_own_domains() {
        let (mut state, tenant) = (State::default(), "acme".parse::<Name>().unwrap());
        let code = |state: &State, settings| {
            let checked = check_domains(state, &tenant, &serde_json::from_value(settings).unwrap());
            checked.err().map(|failure| failure.refusal.code)
        };
        state.settings.feature_level = raft_store::limits::MIN_LEVEL;
        assert_eq!(code(&state, json!({})), None);
        assert_eq!(code(&state, json!({ "domain": { "host": "shop.example" } })), Some(Code::Unproven));
        assert_eq!(code(&state, json!({ "previews": { "domain": "preview.example" } })), Some(Code::Unproven));
    }

    #[test]
    fn follower_of_a_deleted_source_cannot_deploy() {
        let (state, tenant) = (State::default(), "acme".parse::<Name>().unwrap());
        let follower = Caller::follower(&tenant, "shop");
        assert_eq!(follower.git_source(), Some((&tenant, "shop")));
        assert_eq!(check_follower(&state, &follower).unwrap_err().refusal.code, Code::Denied);
        assert!(check_follower(&state, &Caller::new("member acme/git", Rights::Tenant(tenant.clone()))).is_ok());
        assert!(problem(&state, &tenant, "shop").unwrap().starts_with("service git-shop was deleted"));
    }
}
