//! Lists a standby's checkpoints, and clones one into ordinary volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Name, VOLUME_SYNC_INTERVAL_MS};
use fabric::{Code, NodeId, VolumeId, human, random_bytes};
use raft_store::command::{Command, Phase, RestoreRetained, VolumeCommand};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{OperationState, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{CloneStandby, StandbyCheckpoint, StandbyCheckpoints, StandbyClone, parse_name};
use smartnode_cluster::IdempotentRequest;

use crate::groups::record::Group;
use crate::handle::Sites;
use crate::pipe::within;
use crate::protocol::{Checkpoint, NodeRequest};

const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The checkpoints of a group's volumes at one moment.
struct History {
    node: NodeId,
    /// Oldest first. The last of each volume is its present one.
    volumes: Vec<(Name, Vec<Checkpoint>)>,
    /// The present time by the clock of the primary's site, or a little later.
    peer_now_ms: u64,
    /// Whether this site is the primary, and has only the checkpoints from before its promotion.
    is_promoted: bool,
}

fn primary_error(group: &Group) -> Failure {
    Failure::new(Code::Conflict, format!("this site is the primary of {}", group.key.name))
        .hint(format!("the current checkpoints are at the standby's site: add --site {}", group.site()))
}

fn checkpoint_id(nonce: u64) -> String {
    format!("{:08x}", nonce >> 32)
}

impl History {
    /// `age_ms` is that of the last sync. Without it, the clocks of the sites are taken to agree.
    fn new(node: NodeId, volumes: Vec<(Name, Vec<Checkpoint>)>, age_ms: Option<u64>, now_ms: u64) -> Self {
        let latest_ms = volumes.iter().filter_map(|(_, all)| all.last()?.at_ms).max();
        let peer_now_ms = latest_ms.zip(age_ms).map_or(now_ms, |(at_ms, age_ms)| at_ms.saturating_add(age_ms));
        History { node, volumes, peer_now_ms, is_promoted: false }
    }

    fn age_ms(&self, checkpoint: Checkpoint) -> u64 {
        self.peer_now_ms.saturating_sub(checkpoint.at_ms.unwrap_or(0))
    }

    /// Newest first.
    fn views(&self) -> Vec<StandbyCheckpoint> {
        let mut views = BTreeMap::new();
        for (name, all) in &self.volumes {
            for checkpoint in all {
                let (id, age_ms) = (checkpoint_id(checkpoint.nonce), self.age_ms(*checkpoint));
                let view = StandbyCheckpoint {
                    id,
                    age_ms,
                    latest: !self.is_promoted && all.last() == Some(checkpoint),
                    volumes: Vec::new(),
                };
                views.entry(checkpoint.nonce).or_insert(view).volumes.push(name.to_string());
            }
        }
        let mut views: Vec<StandbyCheckpoint> = views.into_values().collect();
        views.sort_by_key(|view| view.age_ms);
        views
    }

    /// One volume's checkpoint with this id, or its latest.
    fn find(&self, volume: &Name, id: Option<&str>) -> Option<Checkpoint> {
        let (_, all) = self.volumes.iter().find(|(name, _)| name == volume)?;
        all.iter().copied().rfind(|checkpoint| id.is_none_or(|id| id == checkpoint_id(checkpoint.nonce)))
    }
}

/// Maps the volumes to clone to their new names.
fn clone_names(volumes: &[Name], requested: &BTreeMap<String, String>) -> Result<BTreeMap<Name, Name>> {
    let mut names = BTreeMap::new();
    for (from, to) in requested {
        let known = volumes.iter().find(|name| name.as_str() == from);
        let known = known.ok_or_else(|| Failure::invalid("volumes", from, "a volume of the standby"))?;
        names.insert(known.clone(), parse_name("volumes", to)?);
    }
    for name in volumes.iter().filter(|_| requested.is_empty()) {
        names.insert(name.clone(), parse_name("volumes", &format!("{name}-clone"))?);
    }
    let mut seen = BTreeSet::new();
    if let Some(repeated) = names.values().find(|name| !seen.insert(*name)) {
        return Err(Failure::invalid("volumes", repeated, "a different new name for each volume"));
    }
    Ok(names)
}

struct CloneMember {
    source: VolumeId,
    source_name: Name,
    restore: RestoreRetained,
}

struct ClonePlan {
    history: History,
    checkpoint: Checkpoint,
    /// Whether a later sync may replace `checkpoint`.
    follows_latest: bool,
    members: Vec<CloneMember>,
}

impl ClonePlan {
    fn result(&self, checkpoint: Checkpoint) -> StandbyClone {
        let names = self.members.iter().map(|it| (it.source_name.to_string(), it.restore.name.to_string()));
        let (id, age_ms) = (checkpoint_id(checkpoint.nonce), self.history.age_ms(checkpoint));
        StandbyClone { checkpoint: id, age_ms, volumes: names.collect() }
    }
}

impl Sites {
    async fn history(&self, group: &Group) -> Result<History> {
        if !group.phase().is_owner() {
            return self.read_history(group).await;
        }
        let retained =
            self.read_history(group).await.ok().filter(|it| it.volumes.iter().any(|(_, all)| !all.is_empty()));
        retained.map(|history| History { is_promoted: true, ..history }).ok_or_else(|| primary_error(group))
    }

    async fn read_history(&self, group: &Group) -> Result<History> {
        let name = &group.key.name;
        if !matches!(group.phase(), Phase::Standby | Phase::Primary) || group.record.has_diverged {
            return Err(Failure::new(Code::Moving, format!("the standby of {name} is changing its role"))
                .hint("smartnode standby list"));
        }
        let (node, local) = self.read(|state| (group.storage_node(state), group.local(state)));
        let node = node.ok_or_else(|| Failure::new(Code::Conflict, format!("the standby of {name} has no volumes")))?;
        // Read first, so that a sync in between makes the ages too high and not too low.
        let age_ms =
            self.standby_age(group).await.filter(|_| !group.phase().is_owner()).map(|age| age.as_millis() as u64);
        let names: Vec<Name> = local.volumes.iter().map(|(_, name)| name.clone()).collect();
        let request = NodeRequest::Checkpoints(local);
        let lists: Vec<Vec<Checkpoint>> =
            within(LIST_TIMEOUT, "the standby's node", self.call_node(node, &request)).await?;
        Ok(History::new(node, names.into_iter().zip(lists).collect(), age_ms, self.cluster.ledger().stamp_ms()))
    }

    fn clone_member(&self, tenant: &Name, node: NodeId, (from, to): (Name, Name)) -> Result<CloneMember> {
        let (source, is_taken) = self.read(|state| {
            let source = state.volume_by_name(tenant, &from).map(|volume| (volume.id, volume.size_bytes));
            (source, state.volume_by_name(tenant, &to).is_some())
        });
        let (source, size_bytes) = source.ok_or_else(|| Failure::not_found("volume", &from))?;
        if is_taken {
            return Err(Failure::new(Code::Exists, format!("volume {to} already exists in tenant {tenant}"))
                .hint(format!("choose another name: --volume {from}=NAME")));
        }
        let new_id = || VolumeId(random_bytes(&*self.cluster.seams().entropy));
        let restore = RestoreRetained {
            tenant: tenant.clone(),
            name: to,
            node,
            retained_id: new_id(),
            size_bytes,
            id: new_id(),
            copies: 0,
            sync_interval_ms: VOLUME_SYNC_INTERVAL_MS,
            // No volume has this revision, so one that takes the name meanwhile is not overwritten.
            expected_revision: Some(0),
        };
        Ok(CloneMember { source, source_name: from, restore })
    }

    async fn plan_clone(
        &self,
        write: &Write,
        (tenant, name): (&Name, &Name),
        request: &CloneStandby,
    ) -> Result<ClonePlan> {
        self.cluster.ledger().linearizable().await?;
        let group = self.find_group(tenant, name)?;
        let names = clone_names(&group.record.volumes, &request.volumes)?;
        let (history, id) = (self.history(&group).await?, request.checkpoint.as_deref());
        if history.is_promoted && id.is_none() {
            return Err(primary_error(&group));
        }
        let dry_run = Write { dry_run: true, idempotency: None, ..write.clone() };
        let (mut members, mut checkpoint) = (Vec::new(), None);
        for (from, to) in names {
            let missing = || {
                let what = id.map_or("no complete checkpoint".to_owned(), |id| format!("no checkpoint {id}"));
                Failure::new(Code::NotFound, format!("volume {from} has {what}"))
                    .hint(format!("smartnode standby checkpoints {name}"))
            };
            checkpoint = Some(history.find(&from, id).ok_or_else(missing)?);
            let member = self.clone_member(tenant, history.node, (from, to))?;
            self.parts.volumes.restore_duplicate(&dry_run, member.restore.clone()).await?;
            members.push(member);
        }
        let checkpoint = checkpoint.ok_or_else(|| Failure::internal("a standby with a node has no volumes"))?;
        Ok(ClonePlan { history, checkpoint, follows_latest: id.is_none(), members })
    }

    async fn create_clones(&self, write: &Write, plan: &ClonePlan) -> Result<Checkpoint> {
        let volumes = plan.members.iter().map(|member| (member.source, member.restore.retained_id)).collect();
        let nonce = (!plan.follows_latest).then_some(plan.checkpoint.nonce);
        let checkpoint = self.call_node(plan.history.node, &NodeRequest::Duplicate { volumes, nonce }).await?;
        for member in &plan.members {
            self.parts.volumes.restore_duplicate(write, member.restore.clone()).await?;
        }
        Ok(checkpoint)
    }

    async fn undo_clones(&self, write: &Write, plan: &ClonePlan) {
        for CloneMember { restore, .. } in &plan.members {
            let (tenant, name) = (restore.tenant.clone(), restore.name.clone());
            let created =
                self.read(|state| state.volumes.get(&restore.id).filter(|it| !it.deleted).map(|it| it.revision));
            if created.is_some() {
                let delete = VolumeCommand::Delete { tenant, name, expected_revision: created };
                if let Err(failure) = self.parts.requests.write(write, Command::Volume(Box::new(delete))).await {
                    tracing::warn!(volume = %restore.name, reason = %failure.refusal, "failed to delete a partial clone");
                }
            }
            self.parts.volumes.discard_duplicate(restore.node, restore.retained_id).await;
        }
    }

    async fn run_clone(&self, write: &Write, plan: &ClonePlan) -> Result<StandbyClone> {
        let write = Write { idempotency: None, if_revision: None, ..write.clone() };
        let created = self.create_clones(&write, plan).await;
        if created.is_err() {
            self.undo_clones(&write, plan).await;
        }
        created.map(|checkpoint| plan.result(checkpoint))
    }

    /// Creates ordinary volumes from one checkpoint of the standby that includes a workload, and returns once they are
    /// usable. Syncs continue meanwhile. After an error, none of the volumes is left.
    pub async fn clone_standby(
        &self,
        write: &Write,
        tenant: &Name,
        workload: &Name,
        request: &CloneStandby,
    ) -> Result<StandbyClone> {
        let plan = self.plan_clone(write, (tenant, workload), request).await?;
        if write.dry_run { Ok(plan.result(plan.checkpoint)) } else { self.run_clone(write, &plan).await }
    }

    pub(super) async fn list_checkpoints(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
    ) -> Result<Json<StandbyCheckpoints>> {
        let (tenant, name) = &api.authorize_resource(&read.caller, "standby", &path)?;
        self.parts.requests.prepare_read(&read).await?;
        let group = self.find_group(tenant, name)?;
        Ok(Json(StandbyCheckpoints { checkpoints: self.history(&group).await?.views() }))
    }

    pub(super) async fn start_clone(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(body): JsonBody<CloneStandby>,
    ) -> Result<Accepted> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "standby", &path)?;
        let detail = crate::remote::to_json(&body).to_string();
        let params = ["clone-standby", tenant.as_str(), name.as_str(), detail.as_str()];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &params));
        let previous = self.parts.requests.operations().find_by_request(request)?;
        if let Some(view) = previous.filter(|view| view.state != OperationState::Failed) {
            return Ok(Accepted(view.into()));
        }
        let plan = self.plan_clone(&write, (tenant, name), &body).await?;
        let (sites, own_write) = (self.clone(), write.clone());
        let operation = self.parts.requests.spawn_operation(
            (&write, request),
            ("standby", Some(tenant), name.as_str()),
            move |progress| async move {
                progress.set_phase("copying volumes", 100);
                let cloned = sites.run_clone(&own_write, &plan).await;
                if let Ok(StandbyClone { checkpoint, age_ms, volumes }) = &cloned {
                    let names = Vec::from_iter(volumes.values().map(String::as_str)).join(", ");
                    let age = human::duration(Duration::from_secs(age_ms.div_ceil(1_000)));
                    progress.add_note(format!("created {names} from checkpoint {checkpoint}, which was {age} old"));
                }
                progress.finish(cloned.map(drop).map_err(|failure| *failure.refusal));
            },
        )?;
        Ok(Accepted(operation.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    #[test]
    fn checkpoints_are_listed_with_their_volumes_and_aged_by_the_last_sync() {
        let at = |at_ms: u64| Checkpoint { nonce: at_ms << 32, at_ms: Some(at_ms) };
        let volumes = vec![(name("data"), vec![at(16), at(80)]), (name("new"), vec![at(80)])];
        let history = History::new(NodeId::default(), volumes, Some(5), 9_999);
        let rows: Vec<_> = history.views().into_iter().map(|it| (it.age_ms, it.latest, it.volumes.len())).collect();
        assert_eq!(rows, [(5, true, 2), (69, false, 1)]);
        assert_eq!(history.find(&name("data"), Some("00000010")), Some(at(16)));
        assert_eq!(history.find(&name("new"), Some("00000010")), None);
        assert_eq!(history.find(&name("data"), None), Some(at(80)));
    }

    #[test]
    fn clones_need_known_volumes_and_distinct_names() {
        let names = |pairs: &[(&str, &str)]| {
            let requested = pairs.iter().map(|(from, to)| ((*from).to_owned(), (*to).to_owned())).collect();
            clone_names(&[name("a"), name("b")], &requested).ok().map(|names| Vec::from_iter(names.into_values()))
        };
        assert_eq!(names(&[]), Some(vec![name("a-clone"), name("b-clone")]));
        assert_eq!(names(&[("b", "x")]), Some(vec![name("x")]));
        assert_eq!([names(&[("c", "x")]), names(&[("a", "x"), ("b", "x")]), names(&[("a", "X!")])], [None, None, None]);
    }
}
