//! A unit's record as the ledger has it at one moment, and the result of its last sync.

use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, Digest, Refusal};
use raft_store::command::{Ownership, Phase, PolicyKey, SiteAction, SiteUnit};
use raft_store::policies::protection::StandbyRule;
use raft_store::policies::sites::{group_key, unit_key};
use raft_store::policies::units::Unit;
use raft_store::state::State;
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_cluster::StoreEntry;

use super::plan::confirms_primary;
use crate::access::is_local_name;
use crate::groups::record::Group;
use crate::handle::Sites;
use crate::protocol::Request;
use crate::protocol::units::{SyncReport, UnitRef, UnitRequest};
use crate::remote::Remote;

const SYNC_RECORD_TTL: Duration = Duration::from_secs(90 * 24 * 3_600);

#[derive(Debug, Clone)]
pub(super) struct SharedUnit {
    pub unit: Unit,
    pub key: PolicyKey,
    pub record: SiteUnit,
    pub revision: u64,
}

/// Stored in the merge store at both sites.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct UnitSyncStatus {
    /// When the last complete sync started, by this site's clock.
    pub synced_ms: Option<u64>,
    /// The problem that the primary has reported.
    pub problem: Option<String>,
}

/// A failure with its hint, as one line.
pub(super) fn describe(failure: &Failure) -> String {
    let Refusal { message, hint, .. } = &*failure.refusal;
    hint.as_ref().map_or_else(|| message.clone(), |hint| format!("{message}; {hint}"))
}

pub(super) fn conflict(message: String) -> Failure {
    Failure::new(Code::Conflict, message).hint("smartnode protect status")
}

/// Identifies the last restore of this cluster; 0 for none.
fn lineage_tag(state: &State) -> u64 {
    let digest = state.backup_lineage().map(|lineage| Digest::of(lineage.as_bytes()));
    digest.and_then(|digest| digest.0.first_chunk().copied()).map_or(0, |bytes| u32::from_le_bytes(bytes).into())
}

/// The state of a site that becomes the primary. A unit's transfers need no attempt number, so that field records the
/// cluster's lineage, which a later restore changes.
pub(super) fn claim(state: &State, generation: u64) -> Ownership {
    Ownership { generation, phase: Phase::Primary, attempt: lineage_tag(state) }
}

impl SharedUnit {
    pub(super) fn read(state: &State, unit: &Unit) -> Result<Self> {
        let stored = state.site_unit(unit).ok_or_else(|| {
            Failure::not_found("standby", unit).hint(format!("smartnode protect set {unit} --standby-site SITE"))
        })?;
        Ok(SharedUnit {
            unit: unit.clone(),
            key: unit_key(unit),
            record: stored.value.clone(),
            revision: stored.revision,
        })
    }

    pub(super) fn site(&self) -> &str {
        self.record.site.as_str()
    }

    pub(super) fn tenant(&self) -> &Name {
        &self.unit.tenant
    }

    pub(super) fn phase(&self) -> Phase {
        self.record.ownership.phase
    }

    pub(super) fn generation(&self) -> u64 {
        self.record.ownership.generation
    }

    pub(super) fn reference(&self) -> UnitRef {
        UnitRef { tenant: self.tenant().clone(), unit: self.unit.to_string(), id: self.record.id }
    }

    pub(super) fn request(&self, request: UnitRequest) -> Request {
        Request::Unit(self.reference(), request)
    }

    pub(super) fn remote<'a>(&'a self, sites: &'a Sites) -> Remote<'a> {
        Remote { sites, site: self.site(), tenant: self.tenant() }
    }

    pub(super) fn parts(&self, state: &State) -> Vec<Group> {
        self.record.groups.iter().filter_map(|name| Group::read(state, &group_key(self.tenant(), name)).ok()).collect()
    }

    pub(super) fn part_phases(&self, state: &State) -> Vec<Phase> {
        self.parts(state).iter().map(Group::phase).collect()
    }

    /// The rule that asks for this standby. After a promotion, a compose file still names this site.
    pub(super) fn rule(&self, state: &State) -> Option<StandbyRule> {
        let rule = state.effective_protection(&self.unit).standby;
        rule.filter(|rule| rule.site == self.record.site || is_local_name(state, rule.site.as_str()))
    }

    pub(super) fn waits_for_peer(&self, state: &State) -> bool {
        self.rule(state).is_some_and(|rule| rule.wait_for_peer)
    }

    /// Whether this site is the primary only according to a backup. Its standby may then be newer.
    pub(super) fn is_from_backup(&self, state: &State) -> bool {
        self.phase().is_owner() && self.record.ownership.attempt != lineage_tag(state)
    }

    pub(super) fn check_not_from_backup(&self, state: &State) -> Result<()> {
        if !self.is_from_backup(state) {
            return Ok(());
        }
        let (unit, site) = (&self.unit, self.site());
        let message = format!("{unit} is not synced, since this cluster was restored and its standby may be newer");
        Err(Failure::new(Code::Conflict, message).hint(format!(
            "to use the standby: smartnode protect promote {unit} --force --site {site}; to replace it, omit --site"
        )))
    }

    /// The record's state after seeing the other site's. `is_fresh` means that it responds to the present state.
    pub(super) fn observe(&self, state: &State, peer: Ownership, is_fresh: bool) -> Ownership {
        if is_fresh && self.phase() == Phase::Unconfirmed && confirms_primary(self.record.ownership, peer) {
            return self.record.ownership.with_phase(Phase::Primary);
        }
        let next = state.observed_unit_ownership(&self.record, peer);
        if next.phase.is_owner() && !self.phase().is_owner() { claim(state, next.generation) } else { next }
    }

    /// The action that replaces the record, unless it has changed since.
    pub(super) fn replace(&self, record: SiteUnit) -> SiteAction {
        SiteAction::set_unit(Some(record), self.revision)
    }

    pub(super) fn with_ownership(&self, ownership: Ownership, now_ms: u64) -> SiteAction {
        // An aborted transfer proves nothing about the other site.
        let is_confirmed = ownership.phase == Phase::Primary && self.phase() != Phase::Stopping;
        let confirmed_ms = if is_confirmed { now_ms } else { self.record.confirmed_ms };
        self.replace(SiteUnit { ownership, confirmed_ms, ..self.record.clone() })
    }

    fn sync_key(&self) -> String {
        format!("sites/{}/{}", self.tenant(), self.record.id)
    }
}

impl Sites {
    pub(super) fn shared_unit(&self, unit: &Unit) -> Result<SharedUnit> {
        self.read(|state| SharedUnit::read(state, unit))
    }

    /// Fails if a group is a part of a unit that is the primary only according to a backup.
    pub(crate) fn check_part_not_from_backup(&self, group: &Group) -> Result<()> {
        self.read(|state| {
            let units = state.site_units().filter(|unit| unit.tenant == *group.tenant());
            let mut units = units.filter_map(|unit| SharedUnit::read(state, &unit).ok());
            let shared = units.find(|shared| shared.record.groups.contains(&group.reference.name));
            shared.map_or(Ok(()), |shared| shared.check_not_from_backup(state))
        })
    }

    /// Commits a new state on this node's own behalf, and returns the record.
    pub(super) async fn set_unit_ownership(&self, shared: &SharedUnit, ownership: Ownership) -> Result<SharedUnit> {
        self.submit(&shared.key, shared.with_ownership(ownership, self.cluster.ledger().now_ms())).await?;
        self.shared_unit(&shared.unit)
    }

    pub(crate) async fn stored_entry(&self, key: &str) -> Option<StoreEntry> {
        let store = self.cluster.merge_store();
        match store.is_replica() {
            true => store.get(key),
            false => store.read(key).await.ok()?.into_iter().find(|entry| entry.key == key),
        }
    }

    pub(crate) fn store_entry(&self, key: String, version: u64, value: Vec<u8>) {
        let expires_ms = self.cluster.ledger().stamp_ms() + SYNC_RECORD_TTL.as_millis() as u64;
        if let Err(refusal) = self.cluster.merge_store().put(&[StoreEntry { key, version, expires_ms, value }]) {
            tracing::debug!(%refusal, "failed to record the time of a standby's sync");
        }
    }

    pub(super) async fn unit_sync_status(&self, shared: &SharedUnit) -> UnitSyncStatus {
        let entry = self.stored_entry(&shared.sync_key()).await;
        entry.and_then(|entry| serde_json::from_slice(&entry.value).ok()).unwrap_or_default()
    }

    pub(super) async fn record_unit_sync(&self, shared: &SharedUnit, report: &SyncReport) {
        let synced_ms = match report.age_ms {
            Some(age_ms) => Some(self.cluster.ledger().stamp_ms().saturating_sub(age_ms)),
            None => self.unit_sync_status(shared).await.synced_ms,
        };
        let status = UnitSyncStatus { synced_ms, problem: report.problem.as_deref().map(crate::pipe::truncate) };
        self.store_unit_sync(shared, &status).await;
    }

    pub(super) async fn store_unit_sync(&self, shared: &SharedUnit, status: &UnitSyncStatus) {
        let (now_ms, before) = (self.cluster.ledger().stamp_ms(), self.stored_entry(&shared.sync_key()).await);
        let version = before.map_or(now_ms, |entry| now_ms.max(entry.version + 1));
        self.store_entry(shared.sync_key(), version, crate::pipe::encode(status));
    }
}
