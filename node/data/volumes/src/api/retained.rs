//! Admin API for retained volume data on all nodes, and for moving volumes between nodes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::{Name, VOLUME_SYNC_INTERVAL_MS, VolumeRecord, round_volume_size};
use fabric::{Code, NodeId, Refusal, Rpc, VolumeId, random_bytes, wire};
use futures_util::future::join_all;
use raft_store::command::{Command, RestoreRetained, Undelete, VolumeCommand};
use raft_store::state::State;
use smartnode_agent::{Orphan, QUARANTINE};
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{MoveVolume, RetainedVolume};
use smartnode_cluster::{BeginOutcome, IdempotentRequest, Progress, find_node, liveness};
use smartnode_volume_store::RetainedContent;

use crate::activity::operations::with_move_progress;
use crate::evacuation;
use crate::handover::retained::{RetainedMoveV1, request_move};
use crate::manager::VolumeManager;
use crate::replication::MoveRole;
use crate::retained::{
    self, ADOPTED, DELETED, LIST_RETAINED, ListRetainedResponseV1, REMOVE_RETAINED, RemoveRetainedRequestV1,
};
use crate::volume_move::{self, move_volume};

/// Timeout for listing a node's retained data.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// Retained volume data and the node that has it.
#[derive(Debug, Clone)]
struct RetainedOnNode {
    node: NodeId,
    retained: RetainedContent,
}

impl RetainedOnNode {
    /// The id as users type it.
    fn id(&self) -> String {
        self.retained.retention.id.short()
    }
}

impl VolumeManager {
    /// The retained data on live nodes that the caller may see, and the names of nodes that did not respond.
    async fn collect_retained(&self, caller: &Caller) -> (Vec<RetainedOnNode>, Vec<Name>) {
        let nodes: Vec<(NodeId, Name)> =
            self.cluster.ledger().read(|state| state.nodes.values().map(|node| (node.id, node.name.clone())).collect());
        let calls = nodes.into_iter().map(|(node, name)| async move { (node, name, self.query_retained(node).await) });
        let (mut found, mut unreachable) = (Vec::new(), Vec::new());
        for (node, name, response) in join_all(calls).await {
            match response {
                Some(all) => found.extend(all.into_iter().map(|retained| RetainedOnNode { node, retained })),
                None => unreachable.push(name),
            }
        }
        // A tenant created after the data was retained must not see it, even if it has the same name as the original
        // owner.
        let existed_at = |tenant: &Name, at_ms: u64| {
            self.cluster
                .ledger()
                .read(|state| state.tenants.get(tenant).is_some_and(|record| record.created_ms <= at_ms))
        };
        found.retain(|found| match (&caller.rights, self.retained_owner(&found.retained)) {
            (Rights::Operator, _) => true,
            (Rights::Tenant(root), Some((tenant, _))) => {
                self.requests.is_within_tenant(&tenant, root) && existed_at(&tenant, found.retained.retention.since_ms)
            }
            _ => false,
        });
        if caller.rights != Rights::Operator {
            let orphans = found.iter().filter_map(|found| {
                let is_live = |state: &State| state.volumes.get(&found.retained.volume).is_some_and(|it| !it.deleted);
                let exists = self.cluster.ledger().read(is_live);
                let (tenant, _) = self.retained_owner(&found.retained).filter(|_| !exists)?;
                Some(Orphan { node: found.node, id: found.id(), tenant })
            });
            let orphans = orphans.collect();
            let foreign = self.agent.foreign_orphans(orphans).await;
            found.retain(|found| !foreign.contains(&found.id()));
        }
        (found, unreachable)
    }

    pub(crate) async fn query_retained(&self, node: NodeId) -> Option<Vec<RetainedContent>> {
        if node == self.cluster.me() {
            return retained::list(self).await.ok();
        }
        // Querying a dead node would only wait for the timeout.
        if liveness(&self.cluster, node).0 == Liveness::Down {
            return None;
        }
        let response = self.cluster.transport().call(node, LIST_RETAINED, Vec::new(), RPC_TIMEOUT).await.ok()?;
        Some(wire::decode::<ListRetainedResponseV1>(&response).ok()?.retained)
    }

    /// Tenant and name of the data's original volume, from the ledger or from the metadata stored with the data.
    fn retained_owner(&self, retained: &RetainedContent) -> Option<(Name, Name)> {
        let recorded = self.cluster.ledger().read(|state| {
            state.volumes.get(&retained.volume).map(|volume| (volume.tenant.clone(), volume.name.clone()))
        });
        recorded.or_else(|| retained.identity.as_ref().map(|meta| (meta.tenant.clone(), meta.name.clone())))
    }

    fn retained_view(&self, found: &RetainedOnNode) -> RetainedVolume {
        let RetainedOnNode { node, retained } = found;
        let (owner, until_ms) = (
            self.retained_owner(retained),
            self.cluster.ledger().time_of(retained.retention.since_ms) + QUARANTINE.as_millis() as u64,
        );
        let exists = |state: &State| state.volumes.get(&retained.volume).is_some_and(|it| !it.deleted);
        RetainedVolume {
            id: found.id(),
            volume: owner.as_ref().map_or_else(|| retained.volume.to_string(), |(_, name)| name.to_string()),
            volume_id: retained.volume.to_string(),
            exists: self.cluster.ledger().read(exists),
            tenant: owner.map(|(tenant, _)| tenant.to_string()),
            node: self.cluster.node_name(*node).into(),
            reason: retained.retention.reason.clone(),
            as_of_ms: self.cluster.ledger().time_of(retained.as_of_ms),
            size_bytes: retained.size_bytes,
            used_bytes: retained.bytes,
            since_ms: self.cluster.ledger().time_of(retained.retention.since_ms),
            until_ms,
        }
    }

    async fn find_retained(&self, caller: &Caller, id: &str) -> Result<RetainedOnNode> {
        let (found, unreachable) = self.collect_retained(caller).await;
        if let Some(found) =
            found.into_iter().find(|found| found.id() == id || found.retained.retention.id.to_string() == id)
        {
            return Ok(found);
        }
        let unreachable: Vec<&str> = unreachable.iter().map(Name::as_str).collect();
        Err(Failure::not_found("retained volume", id).hint(match unreachable.is_empty() {
            true => "smartnode volume retained list".to_owned(),
            false => {
                format!(
                    "the volume may be on an unreachable node ({}); check with `smartnode volume retained list`",
                    unreachable.join(", ")
                )
            }
        }))
    }

    /// The last record of the deleted volume to which this content belonged, if a node saved one.
    async fn deleted_record(&self, caller: &Caller, found: &RetainedOnNode) -> Result<Option<VolumeRecord>> {
        let id = found.retained.volume;
        if let Some(record) = self.cluster.ledger().read(|state| state.volumes.get(&id).cloned()) {
            return Ok(record.deleted.then_some(record));
        }
        let mut source = found.clone();
        if found.retained.retention.reason != DELETED {
            // Only content retained by the deletion itself has a saved record, so find that content.
            let (all, _) = self.collect_retained(caller).await;
            let deleted = all
                .into_iter()
                .filter(|other| other.retained.volume == id && other.retained.retention.reason == DELETED);
            source = deleted.max_by_key(|other| other.retained.retention.since_ms).unwrap_or(source);
        }
        let saved = retained::fetch_saved_record(self, source.node, source.retained.retention.id).await?;
        Ok(saved.filter(|record| record.id == id))
    }

    /// The volume to restore retained data to: the original under its current name, or a new one.
    fn target_volume(&self, found: &RetainedOnNode, to: Option<&Name>) -> Result<(Name, Name)> {
        let RetainedOnNode { retained, .. } = found;
        let owner = self.retained_owner(retained);
        let tenant = owner
            .as_ref()
            .map_or_else(|| smartnode_cluster::DEFAULT_TENANT.parse().ok(), |(tenant, _)| Some(tenant.clone()));
        let (Some(tenant), Some(name)) = (tenant, to.cloned().or_else(|| owner.map(|(_, name)| name))) else {
            let message = "a volume name is required, because the volume that this data came from is unknown";
            return Err(Failure::new(Code::NotFound, message)
                .hint(format!("smartnode volume retained restore {} --to NAME", found.id())));
        };
        let existing = self.cluster.ledger().read(|state| state.volume_by_name(&tenant, &name).map(|volume| volume.id));
        match existing {
            // An existing volume is overwritten only if the data came from it and no name was given.
            Some(id) if to.is_some() || id != retained.volume => {
                let message = format!("volume {name} already exists in tenant {tenant}");
                Err(Failure::new(Code::Exists, message)
                    .hint(format!("choose a new name: smartnode volume retained restore {} --to NAME", found.id())))
            }
            _ => Ok((tenant, name)),
        }
    }
}

/// Moves a volume, and any stopped machine that uses it, to the node that has its retained data. A damaged volume cannot
/// move, so the retained data does. Returns the node that has both.
async fn bring_together(
    manager: &Arc<VolumeManager>,
    volume: &VolumeRecord,
    request: &RestoreRetained,
    progress: &Progress,
) -> std::result::Result<NodeId, Refusal> {
    let (cluster, at) = (&manager.cluster, request.node);
    let (user, has_content) = cluster.ledger().read(|state| {
        let user = state.pinning_machine(volume).cloned();
        (user, !state.nodes_with_good_copy(volume).is_empty())
    });
    let Some(primary) = volume.primary.filter(|primary| has_content && primary.node != at) else { return Ok(at) };
    if user.as_ref().is_some_and(|user| user.desired == fabric::model::Desired::Running) {
        // While the machine runs, the ledger refuses the restore with a suitable hint.
        return Ok(at);
    }
    if volume.damage().is_some() && !primary.lost {
        progress.set_phase(&format!("moving the retained data to {}", cluster.node_name(primary.node)), 100);
        request_move(manager, at, RetainedMoveV1 { retained: request.retained_id, to: primary.node }).await?;
        return Ok(primary.node);
    }
    progress.set_phase(&format!("moving {} to {}", volume.name, cluster.node_name(at)), 100);
    let Some(user) = user else {
        with_move_progress(manager, volume.id, progress, Box::pin(move_volume(manager, volume, at))).await?;
        return Ok(at);
    };
    let mover = manager.mover()?;
    let step = manager.requests.operations().begin("move", Some(user.tenant.clone()), user.name.as_str())?;
    step.add_bytes_to(progress);
    let moved = mover.move_machine_to(&user, at, &step).await;
    step.finish(moved.clone());
    moved.map(|()| at)
}

/// The volume that the retained content originally belonged to.
struct OriginalVolume {
    id: VolumeId,
    /// The deleted volume's last record, if the restore should undelete it.
    deleted: Option<VolumeRecord>,
}

impl OriginalVolume {
    fn restore_command(&self, content: RestoreRetained) -> VolumeCommand {
        let Some(old) = &self.deleted else { return VolumeCommand::RestoreRetained(Box::new(content)) };
        VolumeCommand::Undelete(Box::new(Undelete {
            content: RestoreRetained {
                id: old.id,
                copies: old.desired_copies,
                sync_interval_ms: old.interval_ms,
                ..content
            },
            snapshot_of: old.snapshot_of,
            backup: old.backup_schedule().map(|schedule| schedule.to_plan()),
            backup_group: old.options.backup_group,
            constraints: old.options.constraints.clone(),
            preferences: old.options.preferences.clone(),
            snapshot_group: old.options.snapshot_group.clone(),
            created_ms: old.created_ms,
        }))
    }

    /// Describes which copies, backup schedule and snapshots the restored volume has regained, and which it lacks.
    fn restore_notes(&self, state: &State, volume: &VolumeRecord) -> Vec<String> {
        let (name, copies) = (&volume.name, volume.desired_copies);
        let snapshots = state.volumes_of(&volume.tenant).filter(|other| other.snapshot_of == Some(self.id)).count();
        let mut notes = Vec::new();
        if let Some(old) = &self.deleted {
            let schedule = if volume.backup.is_some() { "resumed" } else { "none" };
            notes.push(format!(
                "undeleted {name} (copies: {copies}, backup schedule: {schedule}, snapshots: {snapshots})"
            ));
            if copies < old.desired_copies {
                let wanted = old.desired_copies;
                notes.push(format!("warning: copies reduced from {wanted} to {copies} because the quota is too low or there are too few nodes"));
            }
        } else if volume.id != self.id {
            notes
                .push(format!("warning: {name} is a new volume, without the original's copy count or backup schedule"));
            if snapshots > 0 {
                notes.push(format!("snapshots of the original volume can be cloned, but not restored into {name}"));
            }
        }
        notes
    }
}

/// Restores retained data into a volume. Returns once the volume has it.
async fn restore(
    manager: Arc<VolumeManager>,
    actor: raft_store::command::Actor,
    mut request: RestoreRetained,
    origin: OriginalVolume,
    progress: &Progress,
) -> std::result::Result<(), Refusal> {
    let cluster = &manager.cluster;
    let (tenant, name) = (request.tenant.clone(), request.name.clone());
    let lookup = || cluster.ledger().read(|state| state.volume_by_name(&tenant, &name).cloned());
    let command = |request: &RestoreRetained| Command::Volume(Box::new(origin.restore_command(request.clone())));
    if let Some(volume) = lookup() {
        request.node = bring_together(&manager, &volume, &request, progress).await?;
    }
    let listed = manager.query_retained(request.node).await;
    if listed.is_some_and(|all| all.iter().all(|it| it.retention.id != request.retained_id)) {
        return Err(Refusal::new(Code::NotFound, "the retained data was moved or deleted during the restore")
            .hint("smartnode volume retained list"));
    }
    progress.set_phase("swapping volume data", 800);
    let applied = cluster.ledger().write(actor.clone(), None, command(&request)).await?;
    if let Some(command) = origin.deleted.as_ref().and_then(super::settings::restore_command) {
        cluster.ledger().write(actor, None, command).await?;
    }
    cluster.catch_up(applied.index).await;
    let Some(volume) = lookup() else { return Ok(()) };
    volume_move::wait_settled(cluster, &volume).await?;
    if lookup().and_then(|volume| volume.primary).is_some_and(|primary| primary.node != request.node) {
        let message = format!("volume {} moved during the restore and may have its previous content", request.name);
        return Err(Refusal::new(Code::StaleEpoch, message).hint("smartnode volume retained list"));
    }
    for note in cluster.ledger().read(|state| origin.restore_notes(state, &volume)) {
        progress.add_note(note);
    }
    Ok(())
}

impl VolumeManager {
    /// Lists the retained data that the caller may see, sorted by tenant and volume. Supports the query's `after` and
    /// `limit`.
    pub async fn list_retained(
        &self,
        read: &Read,
        query: &Query,
        tenant: Option<&Name>,
    ) -> Result<Page<RetainedVolume>> {
        self.requests.prepare_read(read).await?;
        let (found, unreachable) = self.collect_retained(&read.caller).await;
        let of_tenant =
            |retained: &RetainedVolume| tenant.is_none_or(|tenant| retained.tenant.as_deref() == Some(tenant.as_str()));
        let items = found.iter().map(|found| self.retained_view(found)).filter(of_tenant);
        let sorted: BTreeMap<String, RetainedVolume> = items.map(|retained| (retained.sort_key(), retained)).collect();
        Ok(Page { unreachable, ..self.requests.paginate(query, sorted.into_iter()) })
    }

    /// Restores retained data to its volume or to a new one.
    pub async fn restore_retained(&self, write: &Write, id: &str, to: Option<&Name>) -> Result<OperationView> {
        let args = ["kept", id, to.map_or("", Name::as_str)];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &args));
        // Return the original operation for a retried request. The lookup below would fail, because restored data is no
        // longer retained.
        let previous = self.requests.operations().find_by_request(request)?;
        if let Some(view) = previous.filter(|view| view.state != OperationState::Failed) {
            return Ok(view);
        }
        let found = self.find_retained(&write.caller, id).await?;
        let (tenant, name) = self.target_volume(&found, to)?;
        self.requests.throttle_write(&write.caller).await?;
        let actor = self.requests.actor(&write.caller)?;
        let deleted = if to.is_none() { self.deleted_record(&write.caller, &found).await? } else { None };
        let origin = OriginalVolume { id: found.retained.volume, deleted };
        let params = RestoreRetained {
            tenant: tenant.clone(),
            name: name.clone(),
            node: found.node,
            retained_id: found.retained.retention.id,
            size_bytes: round_volume_size(found.retained.size_bytes),
            id: VolumeId(random_bytes(&*self.cluster.seams().entropy)),
            copies: 0,
            sync_interval_ms: VOLUME_SYNC_INTERVAL_MS,
            expected_revision: write.if_revision,
        };
        let manager = self.shared();
        self.requests.spawn_operation(
            (write, request),
            ("restore-volume", Some(&tenant), name.as_str()),
            move |progress| async move {
                let restored = restore(manager, actor, params, origin, &progress).await;
                progress.finish(restored);
            },
        )
    }

    pub async fn delete_retained(&self, write: &Write, id: &str) -> Result<()> {
        let request = write.idempotency.filter(|_| !write.dry_run);
        let request = request.map(|key| IdempotentRequest::new(&write.caller.subject, key, &["delete kept", id]));
        if self.requests.operations().find_by_request(request)?.is_some() {
            return Ok(());
        }
        let RetainedOnNode { node, retained } = self.find_retained(&write.caller, id).await?;
        if write.dry_run {
            return Ok(());
        }
        if node == self.cluster.me() {
            self.store.remove_retained(retained.retention.id).await.map_err(Refusal::from)?;
        } else {
            let body = wire::encode(&RemoveRetainedRequestV1 { retained: retained.retention.id });
            self.cluster.call(node, REMOVE_RETAINED, body, CALL_TIMEOUT).await?;
        }
        // Register the deletion as an operation, so that a retried request succeeds although the data is gone.
        // Registration is best effort.
        let tenant = self.retained_owner(&retained).map(|(tenant, _)| tenant);
        if request.is_some()
            && let Ok(BeginOutcome::New(progress)) =
                self.requests.operations().begin_once(request, "delete", tenant, id)
        {
            progress.succeed();
        }
        Ok(())
    }

    /// Imports volumes as retained data from `directory`, the data directory of a former node on this host. Returns the
    /// number of volumes.
    pub async fn adopt_volumes(&self, write: &Write, directory: &str) -> Result<u32> {
        let directory = PathBuf::from(directory);
        if !directory.is_absolute() {
            return Err(Failure::invalid("directory", directory.display(), "an absolute path on the node"));
        }
        if write.dry_run {
            if !directory.join("volumes").is_dir() {
                return Err(Failure::new(Code::Conflict, format!("{} has no volumes directory", directory.display())));
            }
            return Ok(0);
        }
        let adopted = self.store.adopt(directory, retained::new_retention(self, ADOPTED)).await;
        Ok(adopted.map_err(Refusal::from)? as u32)
    }
}

pub(super) fn routes(handle: &Weak<VolumeManager>) -> Vec<Route> {
    vec![bind_method(ops::MoveVolume, handle, VolumeManager::start_volume_move)]
}

impl VolumeManager {
    async fn start_volume_move(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(target): JsonBody<MoveVolume>,
    ) -> Result<Accepted> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "volume", &path)?;
        let to = target.to.as_deref();
        check_node_choice(&write.caller, to.is_some())?;
        let text = ["move volume", tenant.as_str(), name.as_str(), to.unwrap_or_default()];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &text));
        let previous = self.requests.operations().find_by_request(request)?;
        if let Some(view) = previous.filter(|view| view.state != OperationState::Failed) {
            return Ok(Accepted(view.into()));
        }
        let found = self.cluster.ledger().read(|state| {
            let volume = state.volume_by_name(tenant, name)?;
            Some((volume.clone(), state.pinning_machine(volume).map(|user| user.name.clone())))
        });
        let (volume, user) = found.ok_or_else(|| Failure::not_found("volume", name))?;
        self.cluster.ledger().read(|state| state.check_not_external(&volume))?;
        if let Some(user) = user {
            let text =
                format!("volume {name} is in use by machine {user} and can only be moved together with that machine");
            return Err(Failure::new(Code::InUse, text).hint(format!("smartnode machine move {user}")));
        }
        let Some(primary) = volume.primary else {
            return Err(Failure::new(Code::NotPlaced, format!("volume {name} is not on a node yet"))
                .hint("start a machine that uses the volume; the volume is then created on that machine's node"));
        };
        let to = match to {
            Some(to) => find_node(&self.cluster, to)?.id,
            None => evacuation::find_targets(&self.cluster, &volume, primary.node).await?[0],
        };
        if to != primary.node && self.cluster.role() == fabric::model::Role::Voter {
            self.cluster.ledger().read(|state| state.check_volume_node(tenant, to))?;
        }
        let Some(guard) = self.replication.try_begin_move(volume.id, MoveRole::Requester) else {
            return Err(Failure::new(Code::Moving, format!("volume {name} is already being moved"))
                .hint("wait for that move to end, then try again"));
        };
        let manager = self.shared();
        let operation = self.requests.spawn_operation(
            (&write, request),
            ("move-volume", Some(tenant), name.as_str()),
            move |progress| async move {
                progress.set_phase("sync", 100);
                let moving = Box::pin(move_volume(&manager, &volume, to));
                let result = with_move_progress(&manager, volume.id, &progress, moving).await;
                drop(guard);
                progress.finish(result);
            },
        )?;
        Ok(Accepted(operation.into()))
    }
}
