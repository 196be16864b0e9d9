//! Standing orders, and how they stand. The node that receives a request checks what it means; the ledger checks whose it is,
//! and its size.

use std::sync::Arc;

use fabric::extension::Extensible;
use fabric::limits::{AUDIT_ENTRIES_MAX, NETWORKS_PER_TENANT_MAX};
use fabric::model::Name;
use fabric::records;
use fabric::rpc::Refusal;
use rkyv::{Archive, Deserialize, Serialize};

use super::{SinkHealth, State, clip, retain};
use crate::codes;
use crate::command::{
    Actor, Outcome, Policy, PolicyAsk, PolicyKey, PolicyKeyV1, PolicyKind, PolicyV1, Provider, Sink, Standing, Topic,
};
use crate::limits::REASON_BYTES_MAX;

/// Most sinks of the cluster and all tenants together.
pub const SINKS_MAX: usize = 1_000;
/// Entries of the audit that are kept while a sink has not got them.
pub const AUDIT_FOR_SINKS_MAX: usize = 50_000;
/// Most bytes of a record.
const POLICY_BYTES_MAX: usize = 128 << 10;
/// The same for one of a tenant.
const OF_TENANT_BYTES_MAX: usize = 16 << 10;

/// A policy, and how it stands.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PolicyRecordV1 {
    /// Its identity.
    pub key: PolicyKeyV1,
    /// The order.
    pub policy: PolicyV1,
    /// The tenant of the token that has given it; none for an operator.
    pub by: Option<Name>,
    /// See [`Standing::mark`].
    pub mark: u64,
    /// What is wrong with it, and since when, Unix milliseconds.
    pub trouble: Option<(String, u64)>,
    /// Ledger index of the last order.
    pub revision: u64,
    /// Extension fields, which only sinks use.
    #[rkyv(with = rkyv::with::Skip)]
    pub health: SinkHealth,
}
/// Current version of a policy's record.
pub type PolicyRecord = PolicyRecordV1;

records!(PolicyRecordV1 = (576, 1));

impl Extensible for PolicyRecordV1 {
    type Extension = SinkHealth;

    fn extension(&self) -> Option<&SinkHealth> {
        Some(&self.health)
    }

    fn extension_mut(&mut self) -> Option<&mut SinkHealth> {
        Some(&mut self.health)
    }
}

impl PolicyRecordV1 {
    /// The sink, if it is one.
    pub fn sink(&self) -> Option<&Sink> {
        if let Policy::Sink(sink) = &self.policy { Some(sink) } else { None }
    }
}

/// What users call a kind, and how many of it a tenant or the cluster may have.
fn described(kind: PolicyKind) -> (&'static str, usize) {
    match kind {
        PolicyKind::Sink => ("sink", 20),
        PolicyKind::Mute => ("mute", 200),
        PolicyKind::Prices => ("price list", 240),
        PolicyKind::Budget => ("budget", 1),
        PolicyKind::Logs => ("retention", 1),
        PolicyKind::Provider => ("provider of logins", 1),
        PolicyKind::Door => ("login for the domain", 1_000),
        PolicyKind::Client => ("VPN client", 250),
        PolicyKind::Floating => ("floating address", 64),
        PolicyKind::Routes => ("list of routes", NETWORKS_PER_TENANT_MAX),
        PolicyKind::Lan => ("network on a LAN", NETWORKS_PER_TENANT_MAX),
    }
}

pub(super) fn missing(key: &PolicyKey) -> Refusal {
    let words = format!("there is no {} {}", described(key.kind).0, clip(&key.name, REASON_BYTES_MAX));
    Refusal::new(codes::NOT_FOUND, words.trim_end())
}

impl State {
    /// All policies of a kind: those of the cluster, then those of tenants.
    pub fn policies_of(&self, kind: PolicyKind) -> impl Iterator<Item = &Arc<PolicyRecord>> + '_ {
        let from = self.policies.range(PolicyKey::new(kind, None, "")..);
        from.map(|(_, record)| record).take_while(move |record| record.key.kind == kind)
    }

    /// The policies of a kind that one tenant has, or the cluster.
    pub fn policies_in(&self, kind: PolicyKind, tenant: Option<&Name>) -> Vec<&Arc<PolicyRecord>> {
        let from = self.policies.range(PolicyKey::new(kind, tenant, "")..).map(|(_, record)| record);
        from.take_while(|record| record.key.kind == kind && record.key.tenant.as_ref() == tenant).collect()
    }

    /// One policy.
    pub fn policy(&self, kind: PolicyKind, tenant: Option<&Name>, name: &str) -> Option<&Policy> {
        self.policies.get(&PolicyKey::new(kind, tenant, name)).map(|record| &record.policy)
    }

    /// The provider of logins.
    pub fn provider(&self) -> Option<&Provider> {
        if let Policy::Provider(provider) = self.policy(PolicyKind::Provider, None, "")? {
            Some(provider)
        } else {
            None
        }
    }

    /// Whether the machines of a tenant are stopped by its budget, or by that of a tenant above.
    pub fn is_over_budget(&self, tenant: &Name) -> bool {
        let stops = |tenant: &Name| {
            let budget = self.policies.get(&PolicyKey::new(PolicyKind::Budget, Some(tenant), ""));
            budget.is_some_and(|it| it.mark >= 100 && matches!(it.policy, Policy::Budget { stops: true, .. }))
        };
        self.policies_of(PolicyKind::Budget).next().is_some() && self.lineage(tenant).iter().any(stops)
    }

    /// The least index up to which all sinks with one of these topics have got everything.
    pub(super) fn least_cursor(&self, topics: &[Topic]) -> Option<u64> {
        let gets = |sink: &Sink| sink.topics.iter().any(|topic| topics.contains(topic));
        self.policies_of(PolicyKind::Sink).filter(|it| it.sink().is_some_and(gets)).map(|it| it.mark).min()
    }

    /// Drops the oldest entries of the audit beyond its size, unless a sink waits for them.
    pub(super) fn trim_audit(&mut self) {
        if self.audit.len() <= AUDIT_ENTRIES_MAX {
            return;
        }
        let sent = self.least_cursor(&[Topic::Alarms, Topic::Events, Topic::Audit]).unwrap_or(u64::MAX);
        while self.audit.len() > AUDIT_ENTRIES_MAX
            && (self.audit[0].index <= sent || self.audit.len() > AUDIT_FOR_SINKS_MAX)
        {
            self.audit.pop_front();
        }
    }

    /// Whether a tenant may send a request. It does not change a budget or a retention that was given from above.
    pub(super) fn allows_of_policies(&self, actor: &Name, ask: &PolicyAsk) -> bool {
        let Some(key) = ask.key() else { return false };
        let is_within = |tenant: &Option<Name>| tenant.as_ref().is_some_and(|tenant| self.is_within(tenant, actor));
        let given = self.policies.get(key).filter(|_| matches!(key.kind, PolicyKind::Budget | PolicyKind::Logs));
        is_within(&key.tenant) && key.kind != PolicyKind::Lan && given.is_none_or(|given| is_within(&given.by))
    }

    pub(super) fn ask_policy(&mut self, actor: &Actor, ask: &PolicyAsk) -> Result<Outcome, Refusal> {
        match ask {
            PolicyAsk::Put { key, policy } => {
                let policy = self.fit_to_network(actor, key, policy)?;
                self.put_policy(actor, key, &policy)?;
                self.mirror_routes(key);
            }
            PolicyAsk::Attach { key, interface, subnets, mtu } => {
                self.create_lan(key, interface, subnets, *mtu)?;
                self.put_policy(actor, key, &Policy::Lan { interface: interface.clone() })?;
            }
            PolicyAsk::Carry { client, revision } => self.carry_client(actor.node, client, *revision)?,
            PolicyAsk::Delete(key) if matches!(key.kind, PolicyKind::Routes | PolicyKind::Lan) => {
                return Err(Refusal::new(codes::INVALID, "this ends with its network"));
            }
            PolicyAsk::Delete(key) => {
                return self.policies.remove(key).map(|_| Outcome::Removed).ok_or_else(|| missing(key));
            }
            PolicyAsk::Test(key) => {
                let record = self.policies.get_mut(key).filter(|it| it.sink().is_some()).ok_or_else(|| missing(key))?;
                // The sender begins anew with a new revision, and does not wait for its next try.
                let record = Arc::make_mut(record);
                (record.trouble, record.revision) = (None, self.settings.index);
                (record.health.test_error, record.health.log_error) = (None, None);
            }
            PolicyAsk::Note(all) => all.iter().for_each(|standing| self.note_standing(standing)),
            PolicyAsk::Report(all) => all.iter().for_each(|report| self.report_sink(actor.node, report)),
            PolicyAsk::Usage { batch, records } => self.take_usage(actor.node, *batch, records)?,
        }
        Ok(Outcome::Done { revision: self.revision() })
    }

    fn put_policy(&mut self, actor: &Actor, key: &PolicyKey, policy: &Policy) -> Result<(), Refusal> {
        key.tenant.as_ref().map(|tenant| self.tenant_of(tenant)).transpose()?;
        let (what, most) = described(key.kind);
        let fits = match key.kind {
            PolicyKind::Sink | PolicyKind::Mute => true,
            PolicyKind::Prices | PolicyKind::Provider => key.tenant.is_none(),
            _ => key.tenant.is_some(),
        };
        if !fits || policy.kind() != key.kind {
            return Err(Refusal::new(codes::INVALID, format!("this is no {what}")));
        }
        let (now_ms, revision) = (self.now_ms(), self.revision());
        let is_over = |it: &PolicyRecord| matches!(it.policy, Policy::Mute { until_ms, .. } if until_ms <= now_ms);
        let (over, others): (Vec<_>, Vec<_>) =
            self.policies_in(key.kind, key.tenant.as_ref()).into_iter().cloned().partition(|it| is_over(it));
        let known = self.policies.get(key);
        if known.is_none() && others.len() >= most {
            let message = match self.has_shares() {
                true => format!("cannot add another {what}: {} exist, and the limit is {most}", others.len()),
                false => format!("no further {what} fits: at most {most}"),
            };
            return Err(Refusal::new(codes::LIMIT, message).hint("delete one first"));
        }
        let is_new_sink = known.is_none() && key.kind == PolicyKind::Sink && key.tenant.is_some();
        if is_new_sink && self.policies_of(PolicyKind::Sink).count() >= SINKS_MAX {
            return Err(Refusal::new(codes::LIMIT, format!("the cluster has {SINKS_MAX} sinks, and no more fit")));
        }
        // A sink that is replaced goes on where it was. A new budget stops nothing until it has been judged.
        let mark = if key.kind == PolicyKind::Sink { known.map_or(revision, |known| known.mark) } else { 0 };
        let (policy, by) = (policy.clone(), actor.tenant.clone());
        let health = SinkHealth::default();
        let record = PolicyRecord { key: key.clone(), policy, by, mark, trouble: None, revision, health };
        let bytes_max = if key.tenant.is_some() { OF_TENANT_BYTES_MAX } else { POLICY_BYTES_MAX };
        if fabric::wire::encode(&record).len() > bytes_max {
            return Err(Refusal::new(codes::INVALID, format!("a {what} has at most {} KiB", bytes_max >> 10)));
        }
        over.iter().for_each(|over| drop(self.policies.remove(&over.key)));
        self.policies.insert(key.clone(), Arc::new(record));
        Ok(())
    }

    fn note_standing(&mut self, standing: &Standing) {
        let now_ms = self.now_ms();
        let Some(record) = self.policies.get_mut(&standing.key).filter(|it| it.revision == standing.revision) else {
            return;
        };
        let record = Arc::make_mut(record);
        let since_ms = record.trouble.as_ref().map_or(now_ms, |(_, since_ms)| *since_ms);
        record.mark = standing.mark;
        record.trouble = standing.trouble.as_ref().map(|words| (clip(words, REASON_BYTES_MAX), since_ms));
    }

    /// Removes the policies of a tenant that is deleted, and what groups were granted in it: a later tenant of that name is
    /// somebody else's.
    pub(super) fn forget_policies(&mut self, tenant: &Name) {
        retain(&mut self.policies, |key, _| key.tenant.as_ref() != Some(tenant));
        if let Some(record) = self.policies.get_mut(&PolicyKey::new(PolicyKind::Provider, None, ""))
            && let Policy::Provider(provider) = &mut Arc::make_mut(record).policy
        {
            provider.grants.retain(|grant| grant.tenant.as_ref() != Some(tenant));
        }
    }

    /// Part of [`State::check_invariants`].
    pub(super) fn check_policies(&self) -> Result<(), String> {
        let is_wrong = |(key, record): &(&PolicyKey, &Arc<PolicyRecord>)| {
            let has_owner = key.tenant.as_ref().is_none_or(|tenant| self.tenants.contains_key(tenant));
            record.key != **key || record.policy.kind() != key.kind || !has_owner
        };
        self.policies
            .iter()
            .find(is_wrong)
            .map_or(Ok(()), |(key, _)| Err(format!("{key:?} is misfiled, or has no tenant")))
    }
}
