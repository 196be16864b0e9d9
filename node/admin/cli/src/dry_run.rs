//! Checks that make a dry run fail wherever the real command would.

use std::path::Path;

use serde_json::json;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::{self, Call, DryRun};
use smartnode_api_types::types::{DrainNode, MachineSpec, Operation};
use smartnode_settings::error::{CliError, Exit, Result};

use super::files::{AtomicFile, file_error};
use super::session::Session;

/// Sends a write request as a dry run, without the command's idempotency key.
pub(crate) async fn check(session: &Session, call: Call<impl DryRun>) -> Result<(), Failure> {
    session.client.duplicate().call_only(call.dry_run(true)).await
}

/// Whether this is a dry run that fails only for lack of an image that the real run would pull.
pub(crate) async fn lacks_only_image(session: &Session, call: Call<impl DryRun>) -> bool {
    let is_missing =
        |failure: Failure| failure.class == Class::NotFound && failure.refusal.field.as_deref() == Some("image");
    let lacks_image = session.global.dry_run && check(session, call).await.is_err_and(is_missing);
    if lacks_image {
        session.info("dry run: the image was not checked, because it is not pulled yet");
    }
    lacks_image
}

/// Rejects an invalid spec before a volume is created for it. Ignores errors in the `name` and `volumes` fields: their
/// rules differ between machines and services, so only the real request can validate them.
pub(crate) async fn validate_spec(session: &Session, name: &str, spec: &MachineSpec) -> Result<()> {
    let body = json!({ "name": name, "spec": spec });
    match check(session, ops::CreateMachine::at(session.tenant()).partial_body(&body)).await {
        Err(failure)
            if failure.class == Class::Invalid
                && !matches!(failure.refusal.field.as_deref(), Some("name" | "volumes")) =>
        {
            Err(failure.into())
        }
        _ => Ok(()),
    }
}

/// Fails if a machine or volume of a planned operation has no destination.
pub(crate) fn check_moves(plan: &Operation) -> Result<()> {
    let machines = plan.moves.iter().map(|it| ("machine", &it.tenant, &it.machine, &it.reason));
    let volumes = plan.volumes.iter().map(|it| ("volume", &it.tenant, &it.volume, &it.reason));
    let stuck = machines.chain(volumes).find_map(|(kind, tenant, name, reason)| {
        reason.as_ref().map(|reason| format!("cannot move {kind} {tenant}/{name}: {reason}"))
    });
    stuck.map_or(Ok(()), |message| Err(CliError::new(Exit::Conflict, message)))
}

/// Fails if a drain of the node would fail.
pub(crate) async fn check_drain(session: &Session, node: &str, options: DrainNode) -> Result<()> {
    check_moves(&session.client.duplicate().call(ops::DrainNode::at(node).dry_run(true).body(&Some(options))).await?)
}

/// Fails if a file exists already or cannot be created.
pub(crate) fn check_new_file(path: &Path) -> Result<()> {
    if path.symlink_metadata().is_ok() {
        return Err(file_error("write", path, &nix::errno::Errno::EEXIST.into()));
    }
    AtomicFile::create(path, 0o600).map(drop)
}
