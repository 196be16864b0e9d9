//! The versions and requests that a deployment retains. `keeps_logs` is false below the feature level of version 0.6.

use std::collections::BTreeSet;

use super::{DEPLOYMENT_BYTES_MAX, DeploymentRecord, DeploymentRequest, LOCK_KIND, ProjectVersion, VERSIONS_MAX};

/// The latest requests are always retained.
const RECENT_REQUESTS: usize = 5;
/// The latest versions are retained even if they have not succeeded.
const RECENT_VERSIONS: usize = 4;
/// A deployment and its monitor.
const REQUESTS_PER_ATTEMPT: usize = 2;

impl DeploymentRecord {
    /// Adds a version and drops the oldest ones that exceed the limits.
    pub(super) fn add_version(&mut self, version: ProjectVersion, keeps_logs: bool) {
        self.versions.push(version);
        let bytes = |versions: &[ProjectVersion]| versions.iter().map(|version| version.spec.len()).sum::<usize>();
        while self.versions.len() > VERSIONS_MAX || bytes(&self.versions) > DEPLOYMENT_BYTES_MAX {
            // Drop failed versions first: a rollback needs a successful one.
            let recent = if keeps_logs && self.versions.len() > VERSIONS_MAX { RECENT_VERSIONS } else { 1 };
            let earlier = &self.versions[..self.versions.len() - recent];
            let failed = earlier.iter().position(|version| !version.succeeded);
            self.versions.remove(failed.unwrap_or(0));
        }
    }

    /// Adds a request. Of the older ones, the lock stays, and each version's first and last attempt.
    pub(super) fn add_request(&mut self, request: DeploymentRequest, keeps_logs: bool) {
        self.requests.push(request);
        let mut retained: BTreeSet<_> = self.requests.iter().rev().take(RECENT_REQUESTS).map(|it| it.id).collect();
        for version in self.versions.iter().filter(|_| keeps_logs) {
            let ids = || self.requests_of(version.number).map(|request| request.id);
            retained.extend(ids().take(REQUESTS_PER_ATTEMPT).chain(ids().rev().take(REQUESTS_PER_ATTEMPT)));
        }
        self.requests.retain(|request| request.kind == LOCK_KIND || retained.contains(&request.id));
    }
}
