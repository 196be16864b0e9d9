//! Admin API for tenant policies, and the rate limits that this node applies to tenants' tokens.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fabric::model::{Bound, EgressFilter, Limit, MachineRecord, Name, Quota, TenantRecord};
use futures_util::stream::BoxStream;
use raft_store::command::{Command, MachineAccess, TenantChange, TenantPolicyCommand};
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::types::{OwnedDomain, TenantLimit, TenantPolicy};
use smartnode_storage::registry::RegistryPolicy;

use super::{NodeBackend, domains, views};

/// A tenant's write rate is its request rate divided by this.
const REQUESTS_PER_WRITE: u64 = 10;
/// A session starts after this even if its audit entry is not written: users need their machines most when the ledger
/// is down.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(1);

fn command(action: TenantPolicyCommand) -> Command {
    Command::Wall(Box::new(action))
}

fn rate_exceeded(kind: &str, per_second: u64) -> Failure {
    Failure::new("busy", format!("too many {kind}s: the tenant's `requests` limit allows {per_second} per second"))
        .hint("retry in a few seconds")
}

fn to_strings<T: ToString>(items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

impl NodeBackend {
    /// The top-level tenant whose limits apply to a caller. `None` for operators.
    fn limit_scope_of(&self, caller: &Caller) -> Option<LimitScope> {
        match &caller.rights {
            Rights::Tenant(tenant) => Some(self.limit_scope(tenant)),
            _ => None,
        }
    }

    /// Waits until a caller may write to the ledger again.
    pub(super) async fn throttle_write(&self, caller: &Caller) -> Result<()> {
        let Some(LimitScope { name, per_second: Some(requests) }) = self.limit_scope_of(caller) else { return Ok(()) };
        let per_second = (requests / REQUESTS_PER_WRITE).max(1);
        if self.writes.wait(&name, per_second).await { Ok(()) } else { Err(rate_exceeded("write", per_second)) }
    }

    /// Refuses a new operation if the caller's tenant is at its limit.
    pub(super) fn check_operations(&self, caller: &Caller) -> Result<()> {
        let Some(LimitScope { name, .. }) = self.limit_scope_of(caller) else { return Ok(()) };
        Ok(self.context.operations.check_share(|tenant| self.is_below(tenant, &name))?)
    }

    /// Authorizes a session in a machine, and audits it if the caller uses a token.
    pub(super) async fn admit_session(&self, caller: &Caller, record: &MachineRecord, by: MachineAccess) -> Result<()> {
        if caller.rights != Rights::Operator && by != MachineAccess::Forward && record.spec.options.is_privileged() {
            return Err(Failure::denied("only operators reach into a machine with devices or further capabilities"));
        }
        if caller.token.is_some() && self.fence.is_none() {
            self.throttle_write(caller).await?;
            let action = TenantPolicyCommand::AuditAccess {
                tenant: record.tenant.clone(),
                machine: record.name.clone(),
                method: by,
            };
            let audit = self.cluster.ledger.write(self.actor(caller)?, None, command(action));
            if !tokio::time::timeout(AUDIT_TIMEOUT, audit).await.is_ok_and(|result| result.is_ok()) {
                tracing::warn!(who = caller.subject, machine = %record.name, ?by, "the audit may lack a session");
            }
        }
        Ok(())
    }

    pub(super) fn addresses_of_nodes(&self) -> BTreeSet<IpAddr> {
        let nodes = self.cluster.node_addresses(&*self.hosting.host);
        nodes.trusted.into_iter().chain(nodes.gossiped.into_values().flatten()).collect()
    }

    /// The addresses that this node may contact on a tenant's behalf.
    pub(super) fn tenant_egress(&self, tenant: &Name) -> RegistryPolicy {
        let allowed = self.cluster.ledger.read(|state| state.bounds_of(tenant)).map(|bounds| bounds.allowed_ranges);
        let mut filter = EgressFilter::new(netvirt::switch::host_subnets(), allowed.unwrap_or_default());
        filter.forbidden.extend(self.addresses_of_nodes().iter().map(IpAddr::to_canonical));
        RegistryPolicy::Restricted(Arc::new(filter))
    }
}

#[async_trait]
impl TenantPolicyBackend for NodeBackend {
    fn tenant_policy(&self, tenant: &Name) -> TenantPolicy {
        self.cluster.ledger.read(|state| {
            let (tally, bounds, policy) =
                (state.tally(tenant), state.bounds_of(tenant), state.tenant_policy_of(tenant));
            let limit = |(bound, name, _): (Bound, &str, _)| {
                (name.to_owned(), TenantLimit { most: state.limit_of(tenant, bound, true), used: tally.used(bound) })
            };
            TenantPolicy {
                guarded: bounds.as_ref().is_some_and(|bounds| bounds.is_restricted),
                limits: Bound::ALL.map(limit).into(),
                ports: to_strings(state.ports_of(tenant)),
                reach: to_strings(bounds.iter().flat_map(|bounds| &bounds.allowed_ranges)),
                require_dedicated: state.requires_dedicated(tenant),
                nodes: to_strings(policy.nodes.iter().filter_map(|node| Some(&state.nodes.get(node)?.name))),
            }
        })
    }

    fn limit_scope(&self, tenant: &Name) -> LimitScope {
        self.cluster.ledger.read(|state| {
            let name = state.top_of(tenant);
            LimitScope { per_second: state.limit_of(&name, Bound::Requests, true), name }
        })
    }

    async fn pace_service_request(&self, tenant: &Name) -> Result<()> {
        let LimitScope { name, per_second: Some(rate) } = self.limit_scope(tenant) else { return Ok(()) };
        if self.service_requests.wait(&name, rate).await { Ok(()) } else { Err(rate_exceeded("request", rate)) }
    }

    async fn change_tenant_policy(
        &self,
        write: &Write,
        (name, new): (&Name, Option<Option<Name>>),
        quota: Vec<Limit>,
        TenantPolicyChange { limits, ports, reach, is_restricted: is_guarded, require_dedicated }: TenantPolicyChange,
    ) -> Result<TenantRecord> {
        if matches!(new, Some(Some(_))) || self.cluster.ledger.read(|state| state.top_of(name) != *name) {
            super::protections::check_subtenant_limits(&limits)?;
        }
        let (tenant, change) =
            (name.clone(), TenantChange { quota: quota.clone(), limits, ports, reach, is_restricted: is_guarded });
        let expected_revision = write.if_revision;
        let action = match (new.clone(), require_dedicated) {
            (Some(parent), _) => TenantPolicyCommand::Create { tenant, parent, change },
            (None, None) => TenantPolicyCommand::Change { tenant, change, expected_revision },
            (None, Some(required)) => {
                TenantPolicyCommand::RequireDedicated { required, tenant, change: Box::new(change), expected_revision }
            }
        };
        let outcome = self.write(write, command(action)).await?;
        // After a dry run there is no record, or it has the old limits.
        let (parent, created_ms) = (new.flatten(), self.cluster.now_ms());
        let fallback = TenantRecord { name: name.clone(), parent, quota: Quota::default(), created_ms, revision: 0 };
        let record = self.cluster.ledger.read(|state| state.tenants.get(name).cloned()).unwrap_or(fallback);
        let mut record = self.cluster.ledger.as_written(&outcome, record);
        quota.into_iter().for_each(|limit| record.quota.set(limit));
        Ok(record)
    }

    async fn dedicate(&self, write: &Write, node: &str, tenant: Option<Name>) -> Result<Vec<String>> {
        self.cluster.ledger.linearizable().await?;
        let node = views::find_node(&self.cluster, node)?.id;
        let warnings = self.cluster.ledger.read(Clone::clone).dedication_warnings(node, tenant.as_ref());
        self.write(write, command(TenantPolicyCommand::Dedicate { node, tenant })).await.map(|_| warnings)
    }

    async fn owned_domains(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<OwnedDomain>> {
        self.prepare_read(read).await?;
        self.check_tenant(tenant)?;
        let all = self.cluster.ledger.read(|state| state.domains.clone());
        Ok(self
            .page(query, all.values().filter(|it| it.tenant == *tenant).map(|it| (it.host.clone(), domains::view(it)))))
    }

    async fn claim_domain(&self, write: &Write, tenant: &Name, host: &str) -> Result<OwnedDomain> {
        self.throttle_write(&write.caller).await?;
        self.verify_domain(write, tenant, host).await
    }

    async fn release_domain(&self, write: &Write, tenant: &Name, host: &str) -> Result<()> {
        self.write(write, command(TenantPolicyCommand::Release { tenant: tenant.clone(), host: host.to_owned() }))
            .await
            .map(drop)
    }

    async fn audit(&self) -> Result<BoxStream<'static, io::Result<Bytes>>> {
        self.prepare_read(&Read { caller: self.root(), linearizable: false }).await?;
        self.stream_audit().await
    }
}
