//! Policies (sinks, budgets, VPN clients and others) and their status. The node that receives the API request validates
//! a policy's content; the ledger checks its ownership and size.

use std::sync::Arc;

use fabric::limits::{AUDIT_ENTRIES_MAX, NETWORKS_PER_TENANT_MAX};
use fabric::model::{Name, format_month};
use fabric::{Code, Reason, Refusal, reason, records};
use rkyv::{Archive, Deserialize, Serialize};

use super::violation::{Invariant, Violation};
use super::{State, retain, truncate};
use crate::command::{
    Actor, Command, NamedTargetV1, Outcome, Policy, PolicyCommand, PolicyKey, PolicyKeyV1, PolicyKind, PolicyStatus,
    PolicyV1, Sink, Topic,
};
use crate::limits::REASON_BYTES_MAX;

/// Maximum number of sinks, counting cluster-wide sinks and those of all tenants.
pub const SINKS_MAX: usize = 1_000;
/// Maximum links to other sites, including invitations.
pub const SITE_LINKS_MAX: usize = 256;
/// Maximum audit entries retained while a sink is behind.
pub const AUDIT_FOR_SINKS_MAX: usize = 50_000;
/// Maximum size of a cluster-wide policy record.
const POLICY_BYTES_MAX: usize = 128 << 10;
const TENANT_POLICY_BYTES_MAX: usize = 16 << 10;
/// Holds the API's largest settings and status.
const GIT_SOURCE_BYTES_MAX: usize = 129 << 10;

/// A policy and its status.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PolicyRecordV1 {
    pub key: PolicyKeyV1,
    pub policy: PolicyV1,
    /// The tenant whose token set the policy; `None` for an operator.
    pub set_by: Option<Name>,
    /// For a sink, the last delivered ledger index. For a budget, the percentage reached. See
    /// [`PolicyStatus::watermark`]. From feature level 5 on, a sink's value never changes.
    pub watermark: u64,
    /// The current error, and when it began in Unix milliseconds.
    pub problem: Option<(String, u64)>,
    /// Ledger index of the last change.
    pub revision: u64,
}
pub type PolicyRecord = PolicyRecordV1;

records!(PolicyRecordV1 = (576, 1));

impl PolicyRecordV1 {
    pub(crate) fn sink(&self) -> Option<&Sink> {
        if let Policy::Sink(sink) = &self.policy { Some(sink) } else { None }
    }

    /// The record without a backup target's credentials; `None` for other policies.
    pub(crate) fn without_credentials(&self) -> Option<Self> {
        let Policy::NamedTarget(target) = &self.policy else { return None };
        let policy = Policy::NamedTarget(Box::new(NamedTargetV1 { sealed: Vec::new(), ..(**target).clone() }));
        Some(PolicyRecord { policy, ..self.clone() })
    }

    /// Whether this is a sink for any of these topics.
    pub(crate) fn subscribes(&self, topics: &[Topic]) -> bool {
        self.sink().is_some_and(|sink| sink.topics.iter().any(|topic| topics.contains(topic)))
    }
}

/// A kind's display name, and its maximum count per tenant or cluster.
fn name_and_limit(kind: PolicyKind) -> (Reason, usize) {
    match kind {
        PolicyKind::Sink => ("sink".into(), 20),
        PolicyKind::Mute => ("mute".into(), 200),
        PolicyKind::Prices => ("price list".into(), 240),
        PolicyKind::Budget => ("budget".into(), 1),
        PolicyKind::Credit => ("credit".into(), 10_000),
        PolicyKind::Logs => (reason!(RetentionNoun), 1),
        PolicyKind::Provider => (reason!(SsoProviderNoun), 1),
        PolicyKind::IngressLogin => (reason!(DomainLoginNoun), 1_000),
        PolicyKind::Client => ("VPN client".into(), 250),
        PolicyKind::RegistryLogin => ("registry login".into(), 32),
        PolicyKind::SiteLink => (reason!(SiteLinkNoun), SITE_LINKS_MAX),
        PolicyKind::SiteGroup | PolicyKind::SiteUnit => ("standby".into(), 500),
        PolicyKind::SiteDeployment => (reason!(SiteDeploymentNoun), 1_000),
        PolicyKind::SiteRoute => (reason!(SiteRouteNoun), 1_000),
        PolicyKind::SiteOrigin => ("origin".into(), 0),
        PolicyKind::Protection => ("protection".into(), 2_000),
        PolicyKind::NamedTarget => ("backup target".into(), 64),
        PolicyKind::Drill => ("drill".into(), 32),
        PolicyKind::StagedSecret => ("staged secret".into(), 1_000),
        PolicyKind::LocalKvWrites => ("durability setting".into(), 1_000),
        PolicyKind::AccessLogHolder => ("access log location".into(), 1_000),
        PolicyKind::CatalogSource => ("catalog source".into(), 16),
        PolicyKind::GitSource => ("git source".into(), 100),
        PolicyKind::Floating => ("floating address".into(), 64),
        PolicyKind::Routes => (reason!(RouteListNoun), NETWORKS_PER_TENANT_MAX),
        PolicyKind::Lan => (reason!(LanNoun), NETWORKS_PER_TENANT_MAX),
    }
}

/// A new credit's amount, month and reason, for the audit log.
pub(super) fn credit_details(command: &Command) -> Option<String> {
    let Command::Policy(command) = command else { return None };
    let PolicyCommand::Put { policy: Policy::Credit(credit), .. } = &**command else { return None };
    let (whole, fraction) = (credit.micros / 1_000_000, credit.micros % 1_000_000);
    let reason = truncate(&credit.reason, REASON_BYTES_MAX);
    Some(format!("{whole}.{fraction:06} for {}: {reason}", format_month(credit.month)))
}

pub(super) fn policy_not_found(key: &PolicyKey) -> Refusal {
    let noun = name_and_limit(key.kind).0;
    let message = match truncate(&key.name, REASON_BYTES_MAX).trim_end() {
        "" => reason!(PolicyNotSet, noun),
        name => reason!(PolicyNotFound, noun, name),
    };
    Refusal::new(Code::NotFound, message)
}

impl State {
    /// All policies of a kind: those of the cluster, then those of tenants.
    pub(crate) fn policies_of(&self, kind: PolicyKind) -> impl Iterator<Item = &Arc<PolicyRecord>> + '_ {
        let from = self.policies.range(PolicyKey::new(kind, None, "")..);
        from.map(|(_, record)| record).take_while(move |record| record.key.kind == kind)
    }

    /// A tenant's policies of one kind, or the cluster-wide ones if `tenant` is `None`.
    pub(crate) fn policies_in(&self, kind: PolicyKind, tenant: Option<&Name>) -> Vec<&Arc<PolicyRecord>> {
        let from = self.policies.range(PolicyKey::new(kind, tenant, "")..).map(|(_, record)| record);
        from.take_while(|record| record.key.kind == kind && record.key.tenant.as_ref() == tenant).collect()
    }

    pub(crate) fn policy(&self, kind: PolicyKind, tenant: Option<&Name>, name: &str) -> Option<&Policy> {
        self.policies.get(&PolicyKey::new(kind, tenant, name)).map(|record| &record.policy)
    }

    /// Whether the tenant or an ancestor has used up a budget that is configured to stop machines.
    pub fn is_over_budget(&self, tenant: &Name) -> bool {
        let stops = |tenant: &Name| {
            let budget = self.policies.get(&PolicyKey::new(PolicyKind::Budget, Some(tenant), ""));
            budget.is_some_and(|it| {
                it.watermark >= 100 && matches!(it.policy, Policy::Budget { stops_machines: true, .. })
            })
        };
        self.policies_of(PolicyKind::Budget).next().is_some() && self.self_and_ancestors(tenant).iter().any(stops)
    }

    /// The lowest delivered index among the sinks that subscribe to any of these topics.
    pub(super) fn min_sink_cursor(&self, topics: &[Topic]) -> Option<u64> {
        self.policies_of(PolicyKind::Sink).filter(|it| it.subscribes(topics)).map(|it| it.watermark).min()
    }

    /// Drops the oldest audit entries beyond the limit, unless a sink needs them and no other store has them.
    pub(super) fn trim_audit(&mut self) {
        if self.audit.len() <= AUDIT_ENTRIES_MAX {
            return;
        }
        let sent = match self.retains_audit_for_sinks() {
            true => self.min_sink_cursor(&Topic::FROM_AUDIT).unwrap_or(u64::MAX),
            false => u64::MAX,
        };
        while self.audit.len() > AUDIT_ENTRIES_MAX
            && (self.audit[0].index <= sent || self.audit.len() > AUDIT_FOR_SINKS_MAX)
        {
            self.audit.pop_front();
        }
    }

    /// Whether tenant `actor` may send this command. A tenant cannot change a budget or log retention that an ancestor
    /// or operator has set.
    pub(super) fn allows_policy_command(&self, actor: &Name, command: &PolicyCommand) -> bool {
        let Some(key) = command.key() else { return false };
        let is_within = |tenant: &Option<Name>| tenant.as_ref().is_some_and(|tenant| self.is_within(tenant, actor));
        let existing = self.policies.get(key).filter(|_| matches!(key.kind, PolicyKind::Budget | PolicyKind::Logs));
        is_within(&key.tenant)
            && key.kind != PolicyKind::Lan
            && existing.is_none_or(|existing| is_within(&existing.set_by))
    }

    pub(super) fn apply_policy(&mut self, actor: &Actor, command: &PolicyCommand) -> Result<Outcome, Refusal> {
        if let Some(outcome) = self.apply_late_level_hold(command) {
            return Ok(outcome);
        }
        match command {
            PolicyCommand::Site { key, action } => self.apply_site(actor, key, action)?,
            _ if command.key().is_some_and(|key| key.kind.is_site()) => {
                return Err(Refusal::new(Code::Invalid, reason!(InvalidPolicy, reason!(SiteLinkNoun))));
            }
            PolicyCommand::Put { key, policy } => {
                let policy = self.resolve_network_policy(actor, key, policy)?;
                self.put_policy(actor, key, &policy)?;
                self.mirror_routes(key);
            }
            PolicyCommand::Replace { key, policy, revision } => {
                super::check_revision(Some(*revision), self.policies.get(key).map_or(0, |it| it.revision))?;
                let command = match policy {
                    Some(policy) => PolicyCommand::Put { key: key.clone(), policy: (**policy).clone() },
                    None => PolicyCommand::Delete(key.clone()),
                };
                return self.apply_policy(actor, &command);
            }
            PolicyCommand::GitSource { key, action } => self.apply_git_source(actor, key, action)?,
            PolicyCommand::Attach { key, interface, subnets, mtu } => {
                self.create_lan(key, interface, subnets, *mtu)?;
                self.put_policy(actor, key, &Policy::Lan { interface: interface.clone() })?;
            }
            PolicyCommand::SetGateway { client, revision } => self.set_vpn_gateway(actor.node, client, *revision)?,
            PolicyCommand::Delete(key) if matches!(key.kind, PolicyKind::Routes | PolicyKind::Lan) => {
                return Err(Refusal::new(Code::Invalid, reason!(PolicyPartOfNetwork)));
            }
            PolicyCommand::Delete(key) => {
                if key.kind == PolicyKind::NamedTarget && self.policies.contains_key(key) {
                    self.check_target_unused(key)?;
                }
                return self.policies.remove(key).map(|_| Outcome::Removed).ok_or_else(|| policy_not_found(key));
            }
            PolicyCommand::Test(key) => {
                let record =
                    self.policies.get_mut(key).filter(|it| it.sink().is_some()).ok_or_else(|| policy_not_found(key))?;
                // A new revision restarts the sink's delivery task, so the test does not wait for the next retry.
                let record = Arc::make_mut(record);
                (record.problem, record.revision) = (None, self.settings.index);
            }
            PolicyCommand::UpdateStatus(all) => all.iter().for_each(|status| self.update_policy_status(status)),
            PolicyCommand::HandOverSinks { copied_to } => self.finish_sink_handover(*copied_to),
            PolicyCommand::ReleaseUsage { export } => self.release_usage(*export),
            PolicyCommand::Usage { batch, records } => self.record_usage(actor.node, *batch, records)?,
        }
        Ok(Outcome::Done { revision: self.revision() })
    }

    pub(super) fn put_policy(&mut self, actor: &Actor, key: &PolicyKey, policy: &Policy) -> Result<(), Refusal> {
        key.tenant.as_ref().map(|tenant| self.tenant_of(tenant)).transpose()?;
        let (what, limit) = name_and_limit(key.kind);
        let is_valid_scope = match key.kind {
            PolicyKind::Sink | PolicyKind::Mute => true,
            PolicyKind::Prices
            | PolicyKind::Credit
            | PolicyKind::CatalogSource
            | PolicyKind::AccessLogHolder
            | PolicyKind::Provider
            | PolicyKind::SiteLink
            | PolicyKind::NamedTarget => key.tenant.is_none(),
            PolicyKind::Protection => key.tenant.is_some() || key.name.is_empty(),
            _ => key.tenant.is_some(),
        };
        if !is_valid_scope || policy.kind() != key.kind {
            return Err(Refusal::new(Code::Invalid, reason!(InvalidPolicy, what)));
        }
        let (now_ms, revision) = (self.now_ms(), self.revision());
        let is_expired = |it: &PolicyRecord| matches!(it.policy, Policy::Mute { until_ms, .. } if until_ms <= now_ms);
        let (expired, others): (Vec<_>, Vec<_>) =
            self.policies_in(key.kind, key.tenant.as_ref()).into_iter().cloned().partition(|it| is_expired(it));
        let existing = self.policies.get(key);
        if existing.is_none() && others.len() >= limit {
            let message = match self.enforces_shares() {
                true => reason!(PolicyLimit, what, others.len(), limit),
                false => reason!(PolicyLimitReached, what, limit),
            };
            return Err(Refusal::new(Code::Limit, message).hint(reason!(DeleteOneFirst)));
        }
        let is_new_sink = existing.is_none() && key.kind == PolicyKind::Sink && key.tenant.is_some();
        if is_new_sink && self.policies_of(PolicyKind::Sink).count() >= SINKS_MAX {
            return Err(Refusal::new(Code::Limit, reason!(SinkLimit, SINKS_MAX)));
        }
        // A replaced sink resumes delivery where it left off. A budget starts at zero, so it stops no machines until it
        // has been evaluated.
        let watermark =
            if key.kind == PolicyKind::Sink { existing.map_or(revision, |existing| existing.watermark) } else { 0 };
        let (policy, set_by) = (policy.clone(), actor.tenant.clone());
        let record = PolicyRecord { key: key.clone(), policy, set_by, watermark, problem: None, revision };
        let bytes_max = match key.kind {
            PolicyKind::GitSource => GIT_SOURCE_BYTES_MAX,
            _ if key.tenant.is_some() => TENANT_POLICY_BYTES_MAX,
            _ => POLICY_BYTES_MAX,
        };
        if fabric::wire::encode(&record).len() > bytes_max {
            return Err(Refusal::new(Code::Invalid, reason!(PolicyTooLarge, what, bytes_max >> 10)));
        }
        expired.iter().for_each(|expired| drop(self.policies.remove(&expired.key)));
        self.policies.insert(key.clone(), Arc::new(record));
        Ok(())
    }

    fn update_policy_status(&mut self, status: &PolicyStatus) {
        if status.key.kind == PolicyKind::Sink && self.uses_sink_store() {
            return;
        }
        let now_ms = self.now_ms();
        let Some(record) = self.policies.get_mut(&status.key).filter(|it| it.revision == status.revision) else {
            return;
        };
        let record = Arc::make_mut(record);
        let since_ms = record.problem.as_ref().map_or(now_ms, |(_, since_ms)| *since_ms);
        record.watermark = status.watermark;
        record.problem = status.problem.as_ref().map(|message| (truncate(message, REASON_BYTES_MAX), since_ms));
    }

    /// Removes a deleted tenant's policies and SSO grants, so that a later tenant with the same name does not inherit
    /// them.
    pub(super) fn remove_tenant_policies(&mut self, tenant: &Name) {
        retain(&mut self.policies, |key, _| key.tenant.as_ref() != Some(tenant));
        self.remove_site_grants(tenant);
        self.update_named_targets(|target| target.tenants.iter_mut().for_each(|all| all.retain(|it| it != tenant)));
        if let Some(record) = self.policies.get_mut(&PolicyKey::new(PolicyKind::Provider, None, ""))
            && let Policy::Provider(provider) = &mut Arc::make_mut(record).policy
        {
            provider.grants.retain(|grant| grant.tenant.as_ref() != Some(tenant));
        }
    }

    /// Part of [`State::check_invariants`].
    pub(super) fn check_policies(&self) -> Result<(), Violation> {
        self.check_site_groups()?;
        let is_wrong = |(key, record): &(&PolicyKey, &Arc<PolicyRecord>)| {
            let has_owner = key.tenant.as_ref().is_none_or(|tenant| self.tenants.contains_key(tenant));
            record.key != **key || record.policy.kind() != key.kind || !has_owner
        };
        self.policies.iter().find(is_wrong).map_or(Ok(()), |(key, _)| {
            Err(Invariant::Policies
                .violated(format!("policy {key:?} is stored under the wrong key, or its tenant does not exist")))
        })
    }
}
