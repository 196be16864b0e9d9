//! Kept contents of volumes on all nodes through the admin port, and moves of volumes to other nodes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::{NodeId, VolumeId};
use fabric::limits::CALL_TIMEOUT;
use fabric::model::{Name, VOLUME_EVERY_MS, VolumeRecord, volume_size};
use fabric::rpc::{Refusal, Rpc};
use fabric::seams::draw;
use fabric::wire;
use futures_util::future::join_all;
use raft_store::codes;
use raft_store::command::{Command, RestoreKept, UNDELETE_LEVEL, Undelete, VolumeCommand};
use raft_store::state::State;
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::types::KeptVolume;
use smartnode_machines::cleanup::driver::QUARANTINE;
use smartnode_machines::context::Context;
use smartnode_machines::moving::driver::move_machine;
use smartnode_machines::operations::{Progress, Request};
use smartnode_machines::volumes::carry::{self, carry};
use smartnode_machines::volumes::kept::{self, ADOPTED, DELETED, KEPT, KeptAnswerV1, REMOVE_KEPT, RemoveKeptAskV1};
use smartnode_machines::volumes::leaving;
use smartnode_member::liveness::liveness;
use smartnode_storage::volumes::Kept;

use super::orphans::Orphan;
use super::{NodeBackend, views};

/// Time-out for the nodes' answers to a request for all kept contents.
const DEADLINE: Duration = Duration::from_secs(2);

/// A kept content of a volume, and the node that has it.
#[derive(Debug, Clone)]
struct ContentOnNode {
    node: NodeId,
    kept: Kept,
}

impl ContentOnNode {
    /// The id as users type it.
    fn id(&self) -> String {
        self.kept.aside.id.short()
    }
}

impl NodeBackend {
    /// The kept contents on live nodes that the caller may see, and the names of nodes that did not answer.
    async fn find_kept(&self, caller: &Caller) -> (Vec<ContentOnNode>, Vec<Name>) {
        let nodes: Vec<(NodeId, Name)> =
            self.cluster.ledger.read(|state| state.nodes.values().map(|node| (node.id, node.name.clone())).collect());
        let asked = nodes.into_iter().map(|(node, name)| async move { (node, name, self.ask_for_kept(node).await) });
        let (mut found, mut silent) = (Vec::new(), Vec::new());
        for (node, name, answer) in join_all(asked).await {
            match answer {
                Some(all) => found.extend(all.into_iter().map(|kept| ContentOnNode { node, kept })),
                None => silent.push(name),
            }
        }
        // A tenant that was created after the content was kept has only the name in common with the volume's own tenant.
        let was_there = |tenant: &Name, at_ms: u64| {
            self.cluster.ledger.read(|state| state.tenants.get(tenant).is_some_and(|known| known.created_ms <= at_ms))
        };
        found.retain(|found| match (&caller.rights, self.whose(&found.kept)) {
            (Rights::Operator, _) => true,
            (Rights::Tenant(root), Some((tenant, _))) => {
                self.is_below(&tenant, root) && was_there(&tenant, found.kept.aside.since_ms)
            }
            _ => false,
        });
        if caller.rights != Rights::Operator {
            let orphans = found.iter().filter_map(|found| {
                let is_live = |state: &State| state.volumes.get(&found.kept.volume).is_some_and(|it| !it.deleted);
                let exists = self.cluster.ledger.read(is_live);
                let (tenant, _) = self.whose(&found.kept).filter(|_| !exists)?;
                Some(Orphan { node: found.node, id: found.id(), tenant })
            });
            let orphans = orphans.collect();
            let foreign = self.foreign_orphans(orphans).await;
            found.retain(|found| !foreign.contains(&found.id()));
        }
        (found, silent)
    }

    async fn ask_for_kept(&self, node: NodeId) -> Option<Vec<Kept>> {
        if node == self.cluster.me {
            return kept::list(&self.context).await.ok();
        }
        // A dead node would only delay the answer until the deadline.
        if liveness(&self.cluster, node).0 == Liveness::Down {
            return None;
        }
        let answer = self.cluster.transport.call(node, KEPT, Vec::new(), DEADLINE).await.ok()?;
        Some(wire::decode::<KeptAnswerV1>(&answer).ok()?.kept)
    }

    /// Tenant and name of the volume that had this content: from the ledger, or from the note beside the content.
    fn whose(&self, kept: &Kept) -> Option<(Name, Name)> {
        let known = self
            .cluster
            .ledger
            .read(|state| state.volumes.get(&kept.volume).map(|volume| (volume.tenant.clone(), volume.name.clone())));
        known.or_else(|| kept.about.as_ref().map(|about| (about.tenant.clone(), about.name.clone())))
    }

    fn show_kept(&self, found: &ContentOnNode) -> KeptVolume {
        let ContentOnNode { node, kept } = found;
        let (whose, until_ms) =
            (self.whose(kept), self.cluster.ledger.time_of(kept.aside.since_ms) + QUARANTINE.as_millis() as u64);
        let is_there = |state: &State| state.volumes.get(&kept.volume).is_some_and(|it| !it.deleted);
        KeptVolume {
            id: found.id(),
            volume: whose.as_ref().map_or_else(|| kept.volume.to_string(), |(_, name)| name.to_string()),
            volume_id: kept.volume.to_string(),
            exists: self.cluster.ledger.read(is_there),
            tenant: whose.map(|(tenant, _)| tenant.to_string()),
            node: self.cluster.node_name(*node),
            reason: kept.aside.why.clone(),
            as_of_ms: self.cluster.ledger.time_of(kept.as_of_ms),
            size_bytes: kept.size_bytes,
            used_bytes: kept.bytes,
            since_ms: self.cluster.ledger.time_of(kept.aside.since_ms),
            until_ms,
        }
    }

    async fn one_kept(&self, caller: &Caller, id: &str) -> Result<ContentOnNode> {
        let (found, silent) = self.find_kept(caller).await;
        if let Some(found) = found.into_iter().find(|found| found.id() == id || found.kept.aside.id.to_string() == id) {
            return Ok(found);
        }
        let silent: Vec<&str> = silent.iter().map(Name::as_str).collect();
        Err(Failure::not_found("kept volume", id).hint(match silent.is_empty() {
            true => "smartnode volume kept list".to_owned(),
            false => {
                format!("it may be on {}, from where no answer came: smartnode volume kept list", silent.join(", "))
            }
        }))
    }

    /// The last record of the deleted volume to which this content belonged, if a node saved one.
    async fn deleted_record(&self, caller: &Caller, found: &ContentOnNode) -> Result<Option<VolumeRecord>> {
        let id = found.kept.volume;
        let (record, level) =
            self.cluster.ledger.read(|state| (state.volumes.get(&id).cloned(), state.settings.feature_level));
        if level < UNDELETE_LEVEL {
            return Ok(None);
        }
        if let Some(record) = record {
            return Ok(record.deleted.then_some(record));
        }
        let mut source = found.clone();
        if found.kept.aside.why != DELETED {
            // Content retained before the deletion has no record of its own.
            let (all, _) = self.find_kept(caller).await;
            let deleted = all.into_iter().filter(|other| other.kept.volume == id && other.kept.aside.why == DELETED);
            source = deleted.max_by_key(|other| other.kept.aside.since_ms).unwrap_or(source);
        }
        let saved = kept::saved_record(&self.context, source.node, source.kept.aside.id).await?;
        Ok(saved.filter(|record| record.id == id))
    }

    /// The volume that is to get a kept content: the one that had it, by its present name, or a new one.
    fn owner_to_be(&self, found: &ContentOnNode, to: Option<&Name>) -> Result<(Name, Name)> {
        let ContentOnNode { kept, .. } = found;
        let whose = self.whose(kept);
        let tenant = whose.as_ref().map_or_else(
            || smartnode_member::founding::DEFAULT_TENANT.parse().ok(),
            |(tenant, _)| Some(tenant.clone()),
        );
        let (Some(tenant), Some(name)) = (tenant, to.cloned().or_else(|| whose.map(|(_, name)| name))) else {
            let words = "nothing tells the name of its volume any more";
            return Err(Failure::new(codes::NOT_FOUND, words)
                .hint(format!("smartnode volume kept restore {} --to NAME", found.id())));
        };
        let taken = self.cluster.ledger.read(|state| state.volume_by_name(&tenant, &name).map(|volume| volume.id));
        match taken {
            // The content of an existing volume is replaced only if that volume had the kept content, and no name is given.
            Some(id) if to.is_some() || id != kept.volume => {
                let words = format!("tenant {tenant} has a volume {name} already, and it is another one");
                Err(Failure::new(codes::EXISTS, words)
                    .hint(format!("choose a new name: smartnode volume kept restore {} --to NAME", found.id())))
            }
            _ => Ok((tenant, name)),
        }
    }
}

/// Moves a volume to the node that has its kept content, with the stopped machine that uses it.
async fn bring(
    context: &Arc<Context>,
    volume: &VolumeRecord,
    to: NodeId,
    progress: &Progress,
) -> std::result::Result<(), Refusal> {
    let cluster = &context.cluster;
    let (user, is_there) = cluster.ledger.read(|state| {
        let user = state.held_by(volume).cloned();
        (user, state.good_nodes(volume).is_empty() || volume.home.is_none_or(|home| home.node == to))
    });
    if is_there {
        return Ok(());
    }
    progress.phase(&format!("moving {} to {}", volume.name, cluster.node_name(to)), 100);
    let Some(user) = user else { return carry(context, volume, to).await };
    if user.desired == fabric::model::Desired::Running {
        // The ledger refuses the restore while the machine runs, and says what to do.
        return Ok(());
    }
    let step = context.operations.begin("move", Some(user.tenant.clone()), user.name.as_str())?;
    let moved = move_machine(context, &user, to, None, &step).await;
    step.ended(moved.clone());
    moved
}

/// The volume to which retained content belonged.
struct Origin {
    id: VolumeId,
    /// Present if the volume is to be undeleted.
    deleted: Option<VolumeRecord>,
}

impl Origin {
    fn command(&self, content: RestoreKept) -> VolumeCommand {
        let Some(old) = &self.deleted else { return VolumeCommand::RestoreKept(Box::new(content)) };
        VolumeCommand::Undelete(Box::new(Undelete {
            content: RestoreKept { id: old.id, copies: old.copies_wanted, every_ms: old.every_ms, ..content },
            snapshot_of: old.snapshot_of,
            backup: old.backup.clone(),
            backup_group: old.options.backup_group,
            snapshot_group: old.options.snapshot_group.clone(),
            created_ms: old.created_ms,
        }))
    }

    /// Reports which protection the restored volume has regained, and which it lacks.
    fn notes(&self, state: &State, volume: &VolumeRecord) -> Vec<String> {
        let (name, copies) = (&volume.name, volume.copies_wanted);
        let snapshots = state.volumes_of(&volume.tenant).filter(|other| other.snapshot_of == Some(self.id)).count();
        let mut notes = Vec::new();
        if let Some(old) = &self.deleted {
            let schedule = if volume.backup.is_some() { "resumed" } else { "none" };
            notes.push(format!(
                "undeleted {name} (copies: {copies}, backup schedule: {schedule}, snapshots: {snapshots})"
            ));
            if copies < old.copies_wanted {
                let wanted = old.copies_wanted;
                notes.push(format!("warning: copies reduced from {wanted} to {copies} by the quota or the node count"));
            }
        } else if volume.id != self.id {
            notes.push(format!("warning: {name} is a new volume without copies or a backup schedule"));
            if snapshots > 0 {
                notes.push(format!("snapshots of the original volume can be cloned, but not restored into {name}"));
            }
        }
        notes
    }
}

/// Gives a volume a kept content. Returns as soon as the volume has it.
async fn restore(
    context: Arc<Context>,
    actor: raft_store::command::Actor,
    ask: RestoreKept,
    origin: Origin,
    progress: &Progress,
) -> std::result::Result<(), Refusal> {
    let cluster = &context.cluster;
    let known = || cluster.ledger.read(|state| state.volume_by_name(&ask.tenant, &ask.name).cloned());
    let command = Command::Volume(Box::new(origin.command(ask.clone())));
    cluster.ledger.read(|state| state.check_level(&command))?;
    if let Some(volume) = known() {
        bring(&context, &volume, ask.node, progress).await?;
    }
    progress.phase("exchanging the contents", 800);
    let applied = cluster.ledger.write(actor, None, command).await?;
    cluster.caught_up(applied.index).await;
    let Some(volume) = known() else { return Ok(()) };
    carry::settled(cluster, &volume).await?;
    if known().and_then(|volume| volume.home).is_some_and(|home| home.node != ask.node) {
        let message = format!("volume {} moved during the restore and may have its previous content", ask.name);
        return Err(Refusal::new(codes::STALE_EPOCH, message).hint("smartnode volume kept list"));
    }
    for note in cluster.ledger.read(|state| origin.notes(state, &volume)) {
        progress.note(note);
    }
    Ok(())
}

#[async_trait]
impl KeptBackend for NodeBackend {
    async fn list_kept(&self, read: &Read, query: &Query, tenant: Option<&Name>) -> Result<Page<KeptVolume>> {
        self.fresh(read).await?;
        let (found, unreachable) = self.find_kept(&read.caller).await;
        let of_tenant = |kept: &KeptVolume| tenant.is_none_or(|tenant| kept.tenant.as_deref() == Some(tenant.as_str()));
        let shown = found.iter().map(|found| self.show_kept(found)).filter(of_tenant);
        let sorted: BTreeMap<String, KeptVolume> = shown.map(|kept| (kept.key(), kept)).collect();
        Ok(Page { unreachable, ..self.page(query, sorted.into_iter()) })
    }

    async fn restore_kept(&self, write: &Write, id: &str, to: Option<&Name>) -> Result<OperationView> {
        let words = ["kept", id, to.map_or("", Name::as_str)];
        let request = write.idempotency.map(|key| Request::new(&write.caller.subject, key, &words));
        // After a restore the content is no longer a kept one, so a repeated request gets the operation of the first one.
        let before = self.context.operations.repeated(request)?;
        if let Some(view) = before.filter(|view| view.state != OperationState::Failed) {
            return Ok(view);
        }
        let found = self.one_kept(&write.caller, id).await?;
        let (tenant, name) = self.owner_to_be(&found, to)?;
        self.turn_to_write(&write.caller).await?;
        let actor = self.actor(&write.caller)?;
        let deleted = if to.is_none() { self.deleted_record(&write.caller, &found).await? } else { None };
        let origin = Origin { id: found.kept.volume, deleted };
        let ask = RestoreKept {
            tenant: tenant.clone(),
            name: name.clone(),
            node: found.node,
            kept: found.kept.aside.id,
            size_bytes: volume_size(found.kept.size_bytes),
            id: VolumeId(draw(&*self.context.seams.entropy)),
            copies: 0,
            every_ms: VOLUME_EVERY_MS,
            expected_revision: write.if_revision,
        };
        let context = self.context.clone();
        self.begin((write, request), ("restore-volume", Some(&tenant), name.as_str()), move |progress| async move {
            let restored = restore(context, actor, ask, origin, &progress).await;
            progress.ended(restored);
        })
    }

    async fn delete_kept(&self, write: &Write, id: &str) -> Result<()> {
        let request = write.idempotency.filter(|_| !write.dry_run);
        let request = request.map(|key| Request::new(&write.caller.subject, key, &["delete kept", id]));
        if self.context.operations.repeated(request)?.is_some() {
            return Ok(());
        }
        let ContentOnNode { node, kept } = self.one_kept(&write.caller, id).await?;
        if write.dry_run {
            return Ok(());
        }
        if node == self.cluster.me {
            self.hosting.volumes.remove_kept(kept.aside.id).await.map_err(Refusal::from)?;
        } else {
            let question = wire::encode(&RemoveKeptAskV1 { kept: kept.aside.id });
            self.cluster.call(node, REMOVE_KEPT, question, CALL_TIMEOUT).await?;
        }
        // A repeated request would not find the content, so the deletion is registered as an operation. If there is no
        // room for that, the content is deleted nonetheless.
        let tenant = self.whose(&kept).map(|(tenant, _)| tenant);
        if request.is_some()
            && let Ok(smartnode_machines::operations::Begun::New(progress)) =
                self.context.operations.begin_once(request, "delete", tenant, id)
        {
            progress.done();
        }
        Ok(())
    }

    async fn adopt_volumes(&self, write: &Write, directory: &str) -> Result<u32> {
        let directory = PathBuf::from(directory);
        if !directory.is_absolute() {
            return Err(Failure::invalid("directory", directory.display(), "an absolute path of the node's host"));
        }
        if write.dry_run {
            return Ok(0);
        }
        let taken = self.hosting.volumes.adopt(directory, kept::aside(&self.context, ADOPTED)).await;
        Ok(taken.map_err(Refusal::from)? as u32)
    }

    async fn move_volume(&self, write: &Write, tenant: &Name, name: &Name, to: Option<&str>) -> Result<OperationView> {
        let words = ["move volume", tenant.as_str(), name.as_str(), to.unwrap_or_default()];
        let request = write.idempotency.map(|key| Request::new(&write.caller.subject, key, &words));
        let before = self.context.operations.repeated(request)?;
        if let Some(view) = before.filter(|view| view.state != OperationState::Failed) {
            return Ok(view);
        }
        let found = self.cluster.ledger.read(|state| {
            let volume = state.volume_by_name(tenant, name)?;
            Some((volume.clone(), state.held_by(volume).map(|user| user.name.clone())))
        });
        let (volume, user) = found.ok_or_else(|| Failure::not_found("volume", name))?;
        self.cluster.ledger.read(|state| state.check_kept(&volume))?;
        if let Some(user) = user {
            let words = format!("machine {user} uses the volume {name}, which moves with it");
            return Err(Failure::new(codes::IN_USE, words).hint(format!("smartnode machine move {user}")));
        }
        let Some(home) = volume.home else {
            return Err(Failure::new(codes::NOT_PLACED, format!("volume {name} is on no node yet"))
                .hint("it begins where the first machine runs that uses it"));
        };
        let to = match to {
            Some(to) => views::find_node(&self.cluster, to)?.id,
            None => leaving::homes(&self.cluster, &volume, home.node).await?[0],
        };
        if to != home.node && self.cluster.role == fabric::model::Role::Voter {
            self.cluster.ledger.read(|state| state.check_volume_node(tenant, to))?;
        }
        let context = self.context.clone();
        self.begin((write, request), ("move-volume", Some(tenant), name.as_str()), move |progress| async move {
            progress.phase("sync", 100);
            let carried = carry(&context, &volume, to).await;
            progress.ended(carried);
        })
    }
}
