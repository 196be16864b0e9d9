//! Admin API handler for machine updates, which merges the request into the current spec.

use std::sync::{Arc, Weak};

use fabric::NodeId;
use fabric::model;
use fabric::model::Name;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{MachineView, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    Changes, CreateMachine, Desired, Machine, MachineChange, MachineSpec, UpdateMachine, UpdatedMachine,
};

use crate::agent::Agent;

pub(crate) fn routes(handle: &Weak<Agent>) -> Vec<Route> {
    vec![bind_method(ops::UpdateMachine, handle, Agent::handle_update_machine)]
}

impl Agent {
    async fn handle_update_machine(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(mut request): JsonBody<UpdateMachine>,
    ) -> Result<WithEtag<UpdatedMachine>> {
        let (tenant, name) = api.authorize_resource(&write.caller, "machine", &path)?;
        if request.is_labels_only()
            && let Some(labels) = request.labels.take()
        {
            return self.replace_labels(&write, &tenant, &name, labels).await;
        }
        let attempt = |read, write| self.try_update_machine(read, write, &tenant, &name, &request);
        // Boxed, because this future holds several specs, and every request would copy it.
        Box::pin(retry_on_conflict(&write, attempt)).await
    }

    /// Label-only updates use a cheaper command that all node versions support. It cannot conflict without `If-Match`.
    async fn replace_labels(
        &self,

        write: &Write,
        tenant: &Name,
        name: &Name,
        labels: model::Labels,
    ) -> Result<WithEtag<UpdatedMachine>> {
        let read = Read { caller: write.caller.clone(), linearizable: write.if_revision.is_some() };
        let has_changed = self.machine_labels(&read, tenant, name).await? != labels;
        model::check_labels(&labels)?;
        let after = self.update_labels(write, tenant, name, labels).await?;
        let changes =
            Changes { at_once: Vec::from_iter(has_changed.then(|| "labels".to_owned())), ..Changes::default() };
        Ok(WithEtag::ok(after.record.revision, UpdatedMachine { machine: after.into(), changes }))
    }

    /// Merges the request into a machine's current spec and writes the result.
    async fn try_update_machine(
        &self,

        read: Read,
        write: Write,
        tenant: &Name,
        name: &Name,
        update: &UpdateMachine,
    ) -> Result<WithEtag<UpdatedMachine>> {
        let before = self.machine(&read, tenant, name).await?.item;
        let current = Machine::from(before.clone()).spec;
        let desired = update.applied_to(&current).map_err(|error| invalid_json(&error))?;
        if desired.kind != current.kind {
            return Err(Failure::invalid(
                "kind",
                format!("{:?}", desired.kind).to_lowercase(),
                "the current kind; create a new machine to change it",
            ));
        }
        let mut changes = Changes::between(&current, &desired);
        // An unchanged name may now belong to the node that replaced the pinned one.
        let repins = update.spec.contains_key("node") && check_node_choice(&read.caller, true).is_ok();
        let pinned = match desired.node == current.node && !repins {
            true => before.record.spec.pinned,
            false => self.requests.resolve_node(&read.caller, desired.node.as_ref()).await?,
        };
        if desired.node == current.node && pinned != before.record.spec.pinned {
            changes.at_once.push("node".to_owned());
        }
        let spec = to_model_spec(&before, desired, pinned)?;
        check_privileges(&write.caller, &before.record.spec.options, &spec.options)?;
        let (restart, pull, keep_disk) = (!changes.by_restart.is_empty(), update.pull, update.keep_disk);
        let change = MachineChange { spec, needs_restart: restart, pull, keep_disk };
        let write = Write { if_revision: write.if_revision.or(Some(before.record.revision)), ..write };
        let after = self.update_machine(&write, tenant, name, change).await?;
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
