//! The follower's requests to the admin API.

use std::time::Duration;

use fabric::Backoff;
use serde::de::DeserializeOwned;
use smartnode_api_types::client::Client;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::{self, Call, Paginated};
use smartnode_api_types::types::{
    App, Domain, GitBranchStatus, GitKind, GitSource, GitStatus, List, Operation, Project,
};
use smartnode_settings::stdio::print_diagnostic;

use super::observed::Observed;
use super::outcome::Release;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3));
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

type Result<T> = std::result::Result<T, Failure>;

/// Repeats a request until it succeeds, since nothing can be released without the cluster.
pub(super) async fn retry<T, F: Future<Output = Result<T>>>(action: &str, request: impl Fn() -> F) -> T {
    let (mut backoff, mut logged) = (BACKOFF, None);
    loop {
        match request().await {
            Ok(response) => return response,
            Err(failure) if logged.as_ref() == Some(&failure.refusal.code) => {}
            Err(failure) => {
                print_diagnostic(&format!("failed to {action}: {failure}; retrying"));
                logged = Some(failure.refusal.code);
            }
        }
        tokio::time::sleep(backoff.advance()).await;
    }
}

fn default_if_missing<T: Default>(result: Result<T>) -> Result<T> {
    result.or_else(|failure| if failure.class == Class::NotFound { Ok(T::default()) } else { Err(failure) })
}

pub(super) struct Api {
    pub client: Client,
    pub tenant: String,
    pub source: String,
}

impl Api {
    fn client(&self) -> Client {
        let mut client = self.client.duplicate();
        (client.timeout, client.on_response) = (REQUEST_TIMEOUT, None);
        client
    }

    /// Includes the last report of the previous follower.
    pub(super) async fn current_source(&self) -> Result<GitSource> {
        self.client().call(ops::GetGitSource::at(&self.tenant, &self.source).linearizable()).await
    }

    /// May be out of date, but costs the cluster almost nothing.
    pub(super) async fn recent_source(&self) -> Result<GitSource> {
        self.client().call(ops::GetGitSource::at(&self.tenant, &self.source)).await
    }

    pub(super) async fn report(&self, status: &GitStatus) -> Result<()> {
        self.client().call_only(ops::ReportGitStatus::at(&self.tenant, &self.source).body(status)).await
    }

    async fn project(&self, name: &str) -> Result<Project> {
        let response = self.client().call(ops::GetProject::at(&self.tenant, name).linearizable()).await;
        default_if_missing(response.map(|response| response.item))
    }

    async fn app(&self, name: &str) -> Result<App> {
        let response = self.client().call(ops::GetApp::at(&self.tenant, name).linearizable()).await;
        default_if_missing(response.map(|response| response.item))
    }

    async fn list<T: DeserializeOwned>(&self, call: Call<impl Paginated>) -> Result<Vec<T>> {
        let mut client = self.client();
        let mut page: List<T> = client.call_as(call.clone()).await?;
        let mut items = page.items;
        while let Some(cursor) = page.next_cursor {
            page = client.call_as(call.clone().after(&cursor)).await?;
            items.extend(page.items);
        }
        Ok(items)
    }

    /// The domains that are routed to a branch's project or app.
    pub(super) async fn domains(&self, status: &GitBranchStatus) -> Result<Vec<Domain>> {
        let services = match status.kind {
            GitKind::App => vec![status.name.clone()],
            _ => self.project(&status.name).await?.services.into_iter().map(|service| service.name).collect(),
        };
        let mut domains: Vec<Domain> = self.list(ops::ListDomains::at(&self.tenant).full_page()).await?;
        domains.retain(|domain| domain.routes.iter().any(|route| services.contains(&route.name)));
        Ok(domains)
    }

    pub(super) async fn operations(&self) -> Result<Vec<Operation>> {
        let mut operations: Vec<Operation> = self.list(ops::ListOperations::at().full_page()).await?;
        operations.retain(|operation| operation.tenant.as_ref() == Some(&self.tenant));
        Ok(operations)
    }

    /// 0 if the project or app does not exist.
    pub(super) async fn last_version(&self, kind: GitKind, name: &str) -> Result<u64> {
        if kind != GitKind::App {
            return Ok(self.project(name).await?.versions.iter().map(|it| it.number).max().unwrap_or(0));
        }
        let app = self.app(name).await?;
        Ok(app.versions.iter().map(|it| it.number).fold(app.version, u32::max).into())
    }

    /// Checks what users have done to released branches. Omits those whose request fails.
    pub(super) async fn observe(&self, branches: Vec<GitBranchStatus>) -> Vec<(GitBranchStatus, Observed)> {
        let mut all = Vec::new();
        for status in branches {
            let observed = match status.kind {
                GitKind::App => self.app(&status.name).await.map(|app| Observed::of_app(&status, &app)),
                _ => self.project(&status.name).await.map(|project| Observed::of_project(&status, &project)),
            };
            all.extend(observed.map(|observed| (status, observed)));
        }
        all
    }

    pub(super) async fn release(&self, status: &GitBranchStatus) -> Result<Release> {
        if status.kind != GitKind::App {
            return Ok(Release::of_project(status, &self.project(&status.name).await?));
        }
        // In this order, the version of a finished operation is already visible.
        let operations = self.operations().await?;
        Ok(Release::of_app(status, &self.app(&status.name).await?, &operations))
    }

    /// Whether a version has been created since the attempt began.
    pub(super) async fn has_version(&self, status: &GitBranchStatus) -> bool {
        self.last_version(status.kind, &status.name).await.is_ok_and(|number| number > status.base_version)
    }
}
