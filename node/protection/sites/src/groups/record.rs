//! A group as the ledger has it at one moment.

use std::time::Duration;

use fabric::model::{MachineRecord, Name, RolloutState};
use fabric::{Code, Digest, NodeId};
use raft_store::command::{Phase, PolicyKey, SiteGroup};
use raft_store::state::State;
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops::{self, Any, Call};
use smartnode_cluster::StoreEntry;

use crate::handle::Sites;
use crate::protocol::{GroupRef, GroupRequest, LocalGroup, Offer, Request, VolumeOffer};

/// How long a client waits for the machines to start at the new primary.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the time of the last sync is remembered.
const SYNC_RECORD_TTL: Duration = Duration::from_secs(90 * 24 * 3_600);

#[derive(Debug, Clone)]
pub(crate) struct Group {
    pub key: PolicyKey,
    pub reference: GroupRef,
    pub record: SiteGroup,
}

/// The result of a group's last sync. Stored in the merge store, with the time of the sync as its version.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct SyncStatus {
    /// An upper bound for the age of the standby's data; `None` if it has none.
    #[serde(skip)]
    pub age: Option<Duration>,
    /// Whether the standby has lost its copy since.
    pub is_lost: bool,
    /// Why the sync did not update the specs.
    pub spec_error: Option<String>,
}

fn machine_text(state: &State, machine: &MachineRecord) -> String {
    let mut spec = machine.spec.clone();
    spec.options.history = Default::default();
    let mut text = format!("{spec:?}{}", machine.image);
    text.extend(state.variant_digests(&machine.tenant, machine.image).iter().skip(1).map(Digest::to_string));
    text.extend(state.site_logins(&machine.tenant, &spec.options.domains));
    text
}

impl Group {
    pub(crate) fn read(state: &State, key: &PolicyKey) -> Result<Self> {
        let read = || {
            let record = state.site_group(key)?.value.clone();
            let reference = GroupRef { tenant: key.tenant.clone()?, name: key.name.parse().ok()?, id: record.id };
            Some(Group { key: key.clone(), reference, record })
        };
        read().ok_or_else(|| Failure::not_found("standby", &key.name).hint("smartnode standby list"))
    }

    pub(crate) fn site(&self) -> &str {
        self.record.site.as_str()
    }

    pub(crate) fn tenant(&self) -> &Name {
        &self.reference.tenant
    }

    pub(crate) fn phase(&self) -> Phase {
        self.record.ownership.phase
    }

    pub(crate) fn request(&self, request: GroupRequest) -> Request {
        Request::Group(self.reference.clone(), request)
    }

    pub(crate) fn local(&self, state: &State) -> LocalGroup {
        LocalGroup {
            index: state.settings.index,
            machines: state.site_machines(self.tenant(), &self.record).iter().map(|it| it.id).collect(),
            volumes: state
                .site_volumes(self.tenant(), &self.record)
                .iter()
                .map(|it| (it.id, it.name.clone()))
                .collect(),
        }
    }

    /// The node that stores the volumes, whatever their state; `None` if there are none.
    pub(crate) fn storage_node(&self, state: &State) -> Option<NodeId> {
        state.site_volumes(self.tenant(), &self.record).iter().find_map(|volume| Some(volume.primary?.node))
    }

    pub(crate) fn offer(&self, state: &State) -> Offer {
        let machines = state.site_machines(self.tenant(), &self.record);
        let running = state.running_workloads(self.tenant(), &self.record);
        let volumes = state.site_volumes(self.tenant(), &self.record).into_iter().map(|volume| VolumeOffer {
            name: volume.name.clone(),
            size_bytes: volume.size_bytes,
            copies: volume.desired_copies,
            interval_ms: volume.interval_ms,
            max_loss: Some(volume.options.max_loss.to_string()),
            replication: volume.options.replication,
        });
        Offer {
            generation: self.record.ownership.generation,
            machines: state.site_workloads(self.tenant(), &self.record),
            running: if self.phase() == Phase::Primary { running } else { self.record.running.clone() },
            volumes: volumes.collect(),
            interval_ms: self.record.interval_ms,
            cpu_millis: machines.iter().fold(0, |sum, it| sum.saturating_add(it.spec.resources.cpu_millis)),
            memory_bytes: machines.iter().fold(0, |sum, it| sum.saturating_add(it.spec.resources.memory_bytes)),
            constraints: machines.iter().flat_map(|it| it.spec.options.constraints.clone()).collect(),
            options: state.standby_options(self.tenant(), &self.record),
        }
    }

    /// Changes with everything that the standby must know, except the content of volumes.
    pub(crate) fn version(&self, state: &State) -> Digest {
        let mut text = format!("{:?}{}", self.offer(state), self.spec_version(state));
        // During a rollout, replicas differ from their service.
        text.extend(state.site_machines(self.tenant(), &self.record).into_iter().map(|it| machine_text(state, it)));
        Digest::of(text.as_bytes())
    }

    /// Changes with the specs of the group's machines and services, and not with a service's replicas.
    pub(crate) fn spec_version(&self, state: &State) -> Digest {
        let machines = state.site_machines(self.tenant(), &self.record).into_iter();
        let standalone = machines.filter(|machine| self.record.machines.contains(&machine.name));
        let mut text: String = standalone.map(|machine| machine_text(state, machine)).collect();
        for service in self.record.machines.iter().filter_map(|name| state.service(self.tenant(), name)) {
            text.push_str(&format!("{:?}{}", service.spec, service.image));
            text.extend(state.variant_digests(&service.tenant, service.image).iter().skip(1).map(Digest::to_string));
            text.extend(state.site_logins(&service.tenant, &service.spec.machine.options.domains));
        }
        Digest::of(text.as_bytes())
    }

    /// Whether a rolling update is adding a volume that has not joined the group yet. The standby would refuse the spec.
    pub(crate) fn awaits_volumes(&self, state: &State) -> bool {
        let mut services = self.record.machines.iter().filter_map(|name| state.service(self.tenant(), name));
        services.any(|service| service.rollout.state == RolloutState::Running)
            && !state.pending_site_volumes(self.tenant(), &self.record).is_empty()
    }

    /// Why this site could not start the group's machines now. Unknown while their volumes move within the site.
    pub(crate) fn start_obstacle(&self, state: &State) -> Option<Failure> {
        state.site_group_node(self.tenant(), &self.record).ok()?;
        state.check_site_capacity(self.tenant(), &self.record).err().map(Failure::from)
    }

    /// The request that shows whether one of the group's machines or services runs. For a machine, it waits.
    pub(crate) fn running_call(&self, state: &State, name: &Name) -> Call<Any> {
        let tenant = self.tenant().as_str();
        match state.service(self.tenant(), name) {
            Some(_) => ops::GetService::at(tenant, name.as_str()).linearizable().erase(),
            None => ops::GetMachine::at(tenant, name.as_str())
                .wait("running")
                .with(ops::WaitOptions::TIMEOUT_MS, 20_000)
                .linearizable()
                .erase(),
        }
    }

    pub(crate) fn promotion_hint(&self, is_at_peer: bool) -> String {
        let command = format!("smartnode standby promote {} --force", self.key.name);
        match is_at_peer {
            true => format!("to use the other site's copy: {command} --site {}", self.site()),
            false => format!("to use this site's copy: {command}"),
        }
    }

    fn restart_key(&self) -> String {
        format!("sites/{}/restart-{}", self.tenant(), self.reference.id)
    }

    fn sync_key(&self) -> String {
        format!("sites/{}/{}", self.tenant(), self.reference.id)
    }
}

/// Whether a capacity check found that the machines do not fit, as opposed to a standby that is incomplete or moving.
pub(crate) fn is_unschedulable(failure: &Failure) -> bool {
    [Code::Capacity, Code::NoNode, Code::Quota].contains(&failure.refusal.code)
}

/// Reads the response to [`Group::running_path`].
pub(crate) fn is_running(response: &Value) -> bool {
    let Some(replicas) = response["machines"].as_array() else { return true };
    response["wanted"] == 0 || replicas.iter().any(|replica| replica["state"] == "running")
}

impl Sites {
    pub(crate) fn group(&self, key: &PolicyKey) -> Result<Group> {
        self.read(|state| Group::read(state, key))
    }

    /// Records that the standby had all writes `age` ago. Each site uses its own clock, so theirs may differ.
    pub(crate) fn record_sync(&self, group: &Group, age: Duration, spec_error: Option<String>) {
        let version = self.cluster.ledger().stamp_ms().saturating_sub(age.as_millis() as u64);
        self.put_sync_status(group, version, &SyncStatus { spec_error, ..SyncStatus::default() });
    }

    /// Records that the standby no longer has the data of its last sync.
    pub(crate) async fn record_lost_copy(&self, group: &Group) {
        if let Some((version, _)) = self.stored_sync_status(group).await.filter(|(_, status)| !status.is_lost) {
            self.put_sync_status(group, version + 1, &SyncStatus { is_lost: true, ..SyncStatus::default() });
        }
    }

    fn put_sync_status(&self, group: &Group, version: u64, status: &SyncStatus) {
        let expires_ms = self.cluster.ledger().stamp_ms() + SYNC_RECORD_TTL.as_millis() as u64;
        let entry = StoreEntry { key: group.sync_key(), version, expires_ms, value: crate::pipe::encode(status) };
        if let Err(refusal) = self.cluster.merge_store().put(&[entry]) {
            tracing::debug!(%refusal, "failed to record the time of a standby's sync");
        }
    }

    /// Records how long the machines took to stop here and to start at the other site.
    pub(super) fn record_restart(&self, group: &Group, took: Duration) {
        let (version, value) = (self.cluster.ledger().stamp_ms(), crate::pipe::encode(&(took.as_millis() as u64)));
        let expires_ms = version + SYNC_RECORD_TTL.as_millis() as u64;
        let entry = StoreEntry { key: group.restart_key(), version, expires_ms, value };
        if let Err(refusal) = self.cluster.merge_store().put(&[entry]) {
            tracing::debug!(%refusal, "failed to record the duration of a move");
        }
    }

    pub(crate) async fn last_restart(&self, group: &Group) -> Option<Duration> {
        serde_json::from_slice(&self.stored_entry(&group.restart_key()).await?.value).ok().map(Duration::from_millis)
    }

    async fn stored_sync_status(&self, group: &Group) -> Option<(u64, SyncStatus)> {
        let entry = self.stored_entry(&group.sync_key()).await?;
        // Version 0.5 stores no value.
        Some((entry.version, serde_json::from_slice(&entry.value).unwrap_or_default()))
    }

    pub(crate) async fn sync_status(&self, group: &Group) -> SyncStatus {
        let Some((version, status)) = self.stored_sync_status(group).await else { return SyncStatus::default() };
        // After a forced promotion, the other site has no copy until the first sync in the new direction.
        if group.record.is_forced && self.cluster.ledger().time_of(version) < group.record.changed_ms {
            return SyncStatus::default();
        }
        let is_lost = status.is_lost || (!group.phase().is_owner() && self.lost_volume(group).is_some());
        let age = Duration::from_millis(self.cluster.ledger().stamp_ms().saturating_sub(version));
        SyncStatus { age: (!is_lost).then_some(age), is_lost, ..status }
    }

    pub(crate) async fn standby_age(&self, group: &Group) -> Option<Duration> {
        self.sync_status(group).await.age
    }

    /// One of the group's volumes whose content no node of this site has any more.
    pub(crate) fn lost_volume(&self, group: &Group) -> Option<Name> {
        self.read(|state| {
            let mut volumes = state.site_volumes(group.tenant(), &group.record).into_iter();
            volumes.find(|volume| state.is_lost(volume)).map(|volume| volume.name.clone())
        })
    }

    pub(crate) fn check_not_lost(&self, group: &Group) -> Result<()> {
        let Some(volume) = self.lost_volume(group) else { return Ok(()) };
        Err(Failure::new(Code::Conflict, format!("this site has no copy of volume {volume}"))
            .hint(group.promotion_hint(true)))
    }
}
