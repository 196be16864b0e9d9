//! Machine and service updates, which merge the request into the current spec.
//!
//! A ledger write contains the whole spec and the revision that it is based on, so a concurrent change causes a
//! conflict. The request is then merged into the newer spec and retried. If the client sent `If-Match`, the conflict is
//! returned instead.

use fabric::model::{self, Name};
use fabric::{Code, IdempotencyKey, NodeId};

use crate::backend::{MachineView, Read, Result, Write};
use crate::backends::Backends;
use crate::extract::invalid_json;
use crate::respond::WithEtag;
use crate::rights;
use crate::types::{
    Changes, CreateMachine, Desired, Machine, MachineChange, MachineSpec, UpdateMachine, UpdatedMachine,
};

const RETRIES_MAX: u8 = 8;

/// Runs `attempt`, which reads, merges and writes a spec, and retries it after a revision conflict up to
/// `RETRIES_MAX` times.
pub async fn retry_on_conflict<T, F>(write: &Write, attempt: impl Fn(Read, Write) -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut tries = 0;
    loop {
        // Read the latest spec after a conflict or with `If-Match`, since this node's ledger replica may be behind.
        let linearizable = write.if_revision.is_some() || tries > 0;
        let read = Read { caller: write.caller.clone(), linearizable };
        // Each attempt needs its own idempotency key, or the ledger would repeat its earlier response.
        let idempotency = write.idempotency.map(|IdempotencyKey(mut key)| {
            key[0] ^= tries;
            IdempotencyKey(key)
        });
        match attempt(read, Write { idempotency, ..write.clone() }).await {
            Err(failure)
                if failure.refusal.code == Code::Revision && write.if_revision.is_none() && tries < RETRIES_MAX =>
            {
                tries += 1;
            }
            result => return result,
        }
    }
}

/// Label-only updates use a cheaper command that all node versions support. It cannot conflict without `If-Match`.
pub(crate) async fn update_labels(
    backends: &Backends,
    write: &Write,
    (tenant, name): (&Name, &Name),
    labels: model::Labels,
) -> Result<WithEtag<UpdatedMachine>> {
    let read = Read { caller: write.caller.clone(), linearizable: write.if_revision.is_some() };
    let has_changed = backends.machine.machine_labels(&read, tenant, name).await? != labels;
    fabric::model::check_labels(&labels)?;
    let after = backends.machine.update_labels(write, tenant, name, labels).await?;
    let changes = Changes { at_once: Vec::from_iter(has_changed.then(|| "labels".to_owned())), ..Changes::default() };
    Ok(WithEtag::ok(after.record.revision, UpdatedMachine { machine: after.into(), changes }))
}

/// Merges the request into a machine's current spec and writes the result.
pub(crate) async fn try_update_machine(
    backends: &Backends,
    (read, write): (Read, Write),
    (tenant, name): (&Name, &Name),
    update: &UpdateMachine,
) -> Result<WithEtag<UpdatedMachine>> {
    let before = backends.machine.machine(&read, tenant, name).await?.item;
    let current = Machine::from(before.clone()).spec;
    let desired = update.applied_to(&current).map_err(|error| invalid_json(&error))?;
    if desired.kind != current.kind {
        return Err(crate::failure::Failure::invalid(
            "kind",
            format!("{:?}", desired.kind).to_lowercase(),
            "the current kind; create a new machine to change it",
        ));
    }
    let mut changes = Changes::between(&current, &desired);
    // An unchanged name may now belong to the node that replaced the pinned one.
    let repins = update.spec.contains_key("node") && rights::check_node_choice(&read.caller, true).is_ok();
    let pinned = match desired.node == current.node && !repins {
        true => before.record.spec.pinned,
        false => pinned_node(backends, &read, &desired).await?,
    };
    if desired.node == current.node && pinned != before.record.spec.pinned {
        changes.at_once.push("node".to_owned());
    }
    let spec = to_model_spec(&before, desired, pinned)?;
    rights::check_privileges(&write.caller, &before.record.spec.options, &spec.options)?;
    let (restart, pull, keep_disk) = (!changes.by_restart.is_empty(), update.pull, update.keep_disk);
    let change = MachineChange { spec, needs_restart: restart, pull, keep_disk };
    let write = Write { if_revision: write.if_revision.or(Some(before.record.revision)), ..write };
    let after = backends.machine.update_machine(&write, tenant, name, change).await?;
    if after.record.image != before.record.image {
        if !changes.by_restart.iter().any(|field| field == "image") {
            changes.by_restart.push("image".to_owned());
        }
        // A disk on a volume is kept when the image changes.
        let on_volume = before.record.spec.options.root_disk().is_some();
        changes.new_disk = !update.keep_disk && !on_volume && before.record.placement.is_some();
    }
    Ok(WithEtag::ok(after.record.revision, UpdatedMachine { machine: after.into(), changes }))
}

/// Resolves the node to which the new spec pins the machine.
async fn pinned_node(backends: &Backends, read: &Read, desired: &MachineSpec) -> Result<Option<NodeId>> {
    match &desired.node {
        None => Ok(None),
        Some(node) => {
            rights::check_node_choice(&read.caller, true)?;
            Ok(Some(backends.cluster.node(read, node).await?.item.record.id))
        }
    }
}

/// Converts the new spec to the model type, carrying over the old spec's fields that the API does not expose.
fn to_model_spec(before: &MachineView, desired: MachineSpec, pinned: Option<NodeId>) -> Result<model::MachineSpec> {
    let request = CreateMachine { name: before.record.name.to_string(), spec: desired, desired: Desired::Running };
    let mut spec = request.into_model(pinned)?.spec;
    let old = &before.record.spec.options;
    spec.options.history.left_disk.clone_from(&old.history.left_disk);
    spec.options.unknown.clone_from(&old.unknown);
    Ok(spec)
}
