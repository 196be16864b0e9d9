//! Changes of projects and apps that are not deployments: restores, and the import of versions.

use fabric::model::Name;
use fabric::{Code, Refusal};
use raft_store::command::{
    DeployAction, DeploymentKey, DeploymentKind, DeploymentResult, FencingToken, NewDeploymentRequest,
};
use raft_store::state::ProjectVersion;
use smartnode_api_types::backend::{Caller, Fence, Result, Write};
use smartnode_cluster::Progress;

use crate::deployer::Deployer;
use crate::executor::deploy_command;
use crate::project::transfer::{ExportedVersion, SecretMapping};

const RESTORE_KIND: &str = "restore";
const IMPORT_KIND: &str = "import";

/// A running request of a project or app, whose steps its holder makes. It cancels a pending monitor, and a later
/// deployment cancels it. If it is dropped, a supervisor ends it as failed.
pub struct DeploymentHold {
    key: DeploymentKey,
    progress: Progress,
}

impl DeploymentHold {
    /// Writes of this caller fail once the request has ended, and record no project version.
    pub fn fence(&self, caller: &Caller) -> Caller {
        let DeploymentKey { tenant, kind, name } = self.key.clone();
        let (is_app, operation_id) = (kind == DeploymentKind::App, self.progress.id());
        Caller { fence: Some(Fence { tenant, is_app, name, operation_id, fencing_token: 1 }), ..caller.clone() }
    }
}

/// The content of a request without a task.
#[derive(Default)]
struct Content {
    version: u64,
    spec: Vec<u8>,
    is_removal: bool,
}

/// The versions to add, so that the last of `imported` becomes the current one. A history that is empty or partly
/// imported is completed. Any other stays, and gets one new version.
fn missing_versions(existing: &[ProjectVersion], imported: &[ProjectVersion]) -> Vec<ProjectVersion> {
    let (Some(last), Some(current)) = (existing.last(), imported.last()) else { return imported.to_vec() };
    match imported.iter().position(|it| (it.number, &it.spec) == (last.number, &last.spec)) {
        Some(index) if last.succeeded || !imported[index].succeeded => imported[index + 1..].to_vec(),
        _ if last.spec == current.spec && last.succeeded => Vec::new(),
        _ => vec![ProjectVersion { number: last.number + 1, ..current.clone() }],
    }
}

impl Deployer {
    /// Starts the request under which a restore changes a project's or app's services.
    pub async fn hold(&self, write: &Write, key: DeploymentKey) -> Result<DeploymentHold> {
        self.begin_hold(write, key, RESTORE_KIND, Content::default()).await
    }

    /// Fails if another request has replaced this one.
    pub async fn release(&self, hold: DeploymentHold, error: Option<Refusal>) -> Result<()> {
        let token = FencingToken { request: hold.progress.id(), number: 1 };
        let result = DeploymentResult { notes: Vec::new(), error: error.clone() };
        self.write_as_system(deploy_command(&hold.key, DeployAction::End { token, result })).await?;
        hold.progress.finish(error.map_or(Ok(()), Err));
        Ok(())
    }

    async fn begin_hold(&self, write: &Write, key: DeploymentKey, kind: &str, new: Content) -> Result<DeploymentHold> {
        let id = self.requests.operations().new_id();
        let progress = self.requests.operations().begin_with_id(id, kind, key.tenant.clone(), &key.name)?;
        let write = Write { idempotency: None, if_revision: None, ..write.clone() };
        let revision = self.cluster.ledger().read(|state| state.deployments.get(&key).map_or(0, |it| it.revision));
        let request = NewDeploymentRequest {
            id,
            kind: kind.to_owned(),
            version: new.version,
            is_removal: new.is_removal,
            content_bytes: new.spec.len() as u32,
            content_tail: self.stage_payload(&write, &key, id, new.spec).await?,
            task_bytes: 0,
            revision,
        };
        self.requests.write(&write, deploy_command(&key, DeployAction::Begin(request))).await?;
        Ok(DeploymentHold { key, progress })
    }

    fn stored_versions(&self, key: &DeploymentKey) -> Vec<ProjectVersion> {
        self.cluster.ledger().read(|state| state.deployments.get(key).map(|it| it.versions.clone()).unwrap_or_default())
    }

    async fn add_versions(&self, write: &Write, key: &DeploymentKey, versions: Vec<ProjectVersion>) -> Result<()> {
        for ProjectVersion { number, spec, succeeded, .. } in versions {
            let content = Content { version: number, spec, is_removal: false };
            let hold = self.begin_hold(write, key.clone(), IMPORT_KIND, content).await?;
            let unproven = Refusal::new(Code::Cancelled, "the version had not succeeded when it was copied");
            self.release(hold, (!succeeded).then_some(unproven)).await?;
        }
        Ok(())
    }

    /// Makes the last of `versions` a project's current version, without deploying it. Existing versions stay.
    pub async fn import_versions(
        &self,
        write: &Write,
        (tenant, project): (&Name, &str),
        versions: &[ExportedVersion],
        secrets: SecretMapping<'_>,
    ) -> Result<()> {
        let key = project_key(tenant, project);
        let imported = versions.iter().map(|it| it.with_secrets(secrets)).collect::<Result<Vec<_>>>()?;
        self.add_versions(write, &key, missing_versions(&self.stored_versions(&key), &imported)).await
    }

    /// Replaces all versions of a project, without deploying any.
    pub async fn replace_versions(
        &self,
        write: &Write,
        tenant: &Name,
        project: &str,
        versions: Vec<ProjectVersion>,
        secrets: SecretMapping<'_>,
    ) -> Result<()> {
        let key = project_key(tenant, project);
        let imported = versions.into_iter().map(|it| ExportedVersion::from(it).with_secrets(secrets));
        let mut imported = imported.collect::<Result<Vec<_>>>()?;
        let existing = self.stored_versions(&key);
        let is_same = |(a, b): (&ProjectVersion, &ProjectVersion)| {
            (a.number, &a.spec, a.succeeded) == (b.number, &b.spec, b.succeeded)
        };
        if existing.len() <= imported.len() && existing.iter().zip(&imported).all(is_same) {
            imported.drain(..existing.len());
        } else {
            let removal = Content { is_removal: true, ..Content::default() };
            let hold = self.begin_hold(write, key.clone(), IMPORT_KIND, removal).await?;
            self.release(hold, None).await?;
        }
        self.add_versions(write, &key, imported).await
    }
}

fn project_key(tenant: &Name, project: &str) -> DeploymentKey {
    DeploymentKey { tenant: tenant.clone(), kind: DeploymentKind::Project, name: project.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each version is its number and its content.
    fn missing(existing: &[(u64, u8)], imported: &[(u64, u8)]) -> Vec<(u64, u8)> {
        let make = |versions: &[(u64, u8)]| -> Vec<ProjectVersion> {
            let version = |(number, content): &(u64, u8)| ProjectVersion {
                number: *number,
                spec: vec![*content],
                created_by: String::new(),
                created_ms: 0,
                succeeded: true,
            };
            versions.iter().map(version).collect()
        };
        missing_versions(&make(existing), &make(imported)).iter().map(|it| (it.number, it.spec[0])).collect()
    }

    #[test]
    fn an_import_completes_a_history_or_adds_one_version() {
        let imported = [(4, 1), (5, 2)];
        assert_eq!(missing(&[], &imported), imported);
        assert_eq!(missing(&[(4, 1)], &imported), [(5, 2)]);
        assert_eq!(missing(&[(4, 1), (5, 2), (6, 3)], &imported), [(7, 2)]);
        assert!(missing(&imported, &imported).is_empty());
        assert!(missing(&[(6, 3), (7, 2)], &imported).is_empty());
        assert!(missing(&[(1, 1)], &[]).is_empty());
    }
}
