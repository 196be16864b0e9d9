//! Walls of tenants through the admin port, and the shares that this node gives to their tokens.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fabric::model::{Bound, Fence, Limit, MachineRecord, Name, Quota, TenantRecord};
use futures_util::stream::BoxStream;
use raft_store::command::{Command, Entrance, TenantChange, WallAsk};
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::types::{OwnedDomain, TenantLimit, Walls};
use smartnode_storage::registry::Reach;

use super::{NodeBackend, domains, views};

/// A tenant may make one write for so many of its requests.
const REQUESTS_OF_WRITE: u64 = 10;
/// A session begins after this, also if the audit has not noted it: people need their machines most when the ledger is down.
const NOTE_PATIENCE: Duration = Duration::from_secs(1);

fn command(ask: WallAsk) -> Command {
    Command::Wall(Box::new(ask))
}

fn rate_exceeded(kind: &str, per_second: u64) -> Failure {
    Failure::new("busy", format!("too many {kind}s: the tenant's `requests` limit allows {per_second} per second"))
        .hint("retry in a few seconds")
}

fn texts<T: ToString>(items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

impl NodeBackend {
    /// The party of a caller; none for operators.
    fn party_of(&self, caller: &Caller) -> Option<Party> {
        match &caller.rights {
            Rights::Tenant(tenant) => Some(self.party(tenant)),
            _ => None,
        }
    }

    /// Waits until a caller may write to the ledger again.
    pub(super) async fn turn_to_write(&self, caller: &Caller) -> Result<()> {
        let Some(Party { name, per_second: Some(requests) }) = self.party_of(caller) else { return Ok(()) };
        let per_second = (requests / REQUESTS_OF_WRITE).max(1);
        if self.writes.wait(&name, per_second).await { Ok(()) } else { Err(rate_exceeded("write", per_second)) }
    }

    /// Refuses one more operation of a caller whose tenant has its share of them.
    pub(super) fn check_operations(&self, caller: &Caller) -> Result<()> {
        let Some(Party { name, .. }) = self.party_of(caller) else { return Ok(()) };
        Ok(self.context.operations.check_share(|tenant| self.is_below(tenant, &name))?)
    }

    /// Lets a caller reach into a machine, and notes in the audit that a token does.
    pub(super) async fn enter(&self, caller: &Caller, record: &MachineRecord, by: Entrance) -> Result<()> {
        if caller.rights != Rights::Operator && by != Entrance::Forward && record.spec.options.is_privileged() {
            return Err(Failure::denied("only operators reach into a machine with devices or further capabilities"));
        }
        if caller.token.is_some() && self.turn.is_none() {
            self.turn_to_write(caller).await?;
            let ask = WallAsk::Enter { tenant: record.tenant.clone(), machine: record.name.clone(), by };
            let noting = self.cluster.ledger.write(self.actor(caller)?, None, command(ask));
            if !tokio::time::timeout(NOTE_PATIENCE, noting).await.is_ok_and(|noted| noted.is_ok()) {
                tracing::warn!(who = caller.subject, machine = %record.name, ?by, "the audit may lack a session");
            }
        }
        Ok(())
    }

    /// All addresses that nodes have.
    pub(super) fn addresses_of_nodes(&self) -> BTreeSet<IpAddr> {
        let nodes = self.cluster.node_addresses(&*self.hosting.host);
        nodes.known.into_iter().chain(nodes.told.into_values().flatten()).collect()
    }

    /// The addresses that this node asks for a tenant.
    pub(super) fn reach_of_tenant(&self, tenant: &Name) -> Reach {
        let opened = self.cluster.ledger.read(|state| state.bounds_of(tenant)).map(|bounds| bounds.reach);
        let mut fence = Fence::new(netvirt::switch::own_subnets(), opened.unwrap_or_default());
        fence.forbidden.extend(self.addresses_of_nodes().iter().map(IpAddr::to_canonical));
        Reach::Within(Arc::new(fence))
    }
}

#[async_trait]
impl WallBackend for NodeBackend {
    fn walls(&self, tenant: &Name) -> Walls {
        self.cluster.ledger.read(|state| {
            let (tally, bounds, own) = (state.tally(tenant), state.bounds_of(tenant), state.walls_of(tenant));
            let limit = |(bound, name, _): (Bound, &str, _)| {
                (name.to_owned(), TenantLimit { most: state.limit_of(tenant, bound, true), used: tally.used(bound) })
            };
            Walls {
                guarded: bounds.as_ref().is_some_and(|bounds| bounds.is_guarded),
                limits: Bound::ALL.map(limit).into(),
                ports: texts(state.ports_of(tenant)),
                reach: texts(bounds.iter().flat_map(|bounds| &bounds.reach)),
                require_dedicated: state.requires_dedicated(tenant),
                nodes: texts(own.nodes.iter().filter_map(|node| Some(&state.nodes.get(node)?.name))),
            }
        })
    }

    fn party(&self, tenant: &Name) -> Party {
        self.cluster.ledger.read(|state| {
            let name = state.top_of(tenant);
            Party { per_second: state.limit_of(&name, Bound::Requests, true), name }
        })
    }

    async fn pace_service_request(&self, tenant: &Name) -> Result<()> {
        let Party { name, per_second: Some(rate) } = self.party(tenant) else { return Ok(()) };
        if self.service_requests.wait(&name, rate).await { Ok(()) } else { Err(rate_exceeded("request", rate)) }
    }

    async fn change_walls(
        &self,
        write: &Write,
        (name, new): (&Name, Option<Option<Name>>),
        quota: Vec<Limit>,
        WallChange { limits, ports, reach, is_guarded, require_dedicated }: WallChange,
    ) -> Result<TenantRecord> {
        if matches!(new, Some(Some(_))) || self.cluster.ledger.read(|state| state.top_of(name) != *name) {
            super::protections::check_subtenant_limits(&limits)?;
        }
        let (tenant, change) = (name.clone(), TenantChange { quota: quota.clone(), limits, ports, reach, is_guarded });
        let expected_revision = write.if_revision;
        let ask = match (new.clone(), require_dedicated) {
            (Some(parent), _) => WallAsk::Create { tenant, parent, change },
            (None, None) => WallAsk::Change { tenant, change, expected_revision },
            (None, Some(required)) => {
                WallAsk::RequireDedicated { required, tenant, change: Box::new(change), expected_revision }
            }
        };
        let outcome = self.write(write, command(ask)).await?;
        // After a dry run there is no record, or it has the old limits.
        let (parent, created_ms) = (new.flatten(), self.cluster.now_ms());
        let made = TenantRecord { name: name.clone(), parent, quota: Quota::default(), created_ms, revision: 0 };
        let record = self.cluster.ledger.read(|state| state.tenants.get(name).cloned()).unwrap_or(made);
        let mut record = self.cluster.ledger.as_written(&outcome, record);
        quota.into_iter().for_each(|limit| record.quota.set(limit));
        Ok(record)
    }

    async fn dedicate(&self, write: &Write, node: &str, tenant: Option<Name>) -> Result<Vec<String>> {
        self.cluster.ledger.linearizable().await?;
        let node = views::find_node(&self.cluster, node)?.id;
        let warnings = self.cluster.ledger.read(Clone::clone).dedication_warnings(node, tenant.as_ref());
        self.write(write, command(WallAsk::Dedicate { node, tenant })).await.map(|_| warnings)
    }

    async fn owned_domains(&self, read: &Read, tenant: &Name, query: &Query) -> Result<Page<OwnedDomain>> {
        self.fresh(read).await?;
        self.check_tenant(tenant)?;
        let all = self.cluster.ledger.read(|state| state.domains.clone());
        Ok(self
            .page(query, all.values().filter(|it| it.tenant == *tenant).map(|it| (it.host.clone(), domains::view(it)))))
    }

    async fn own_domain(&self, write: &Write, tenant: &Name, host: &str) -> Result<OwnedDomain> {
        self.turn_to_write(&write.caller).await?;
        self.prove(write, tenant, host).await
    }

    async fn release_domain(&self, write: &Write, tenant: &Name, host: &str) -> Result<()> {
        self.write(write, command(WallAsk::Release { tenant: tenant.clone(), host: host.to_owned() })).await.map(drop)
    }

    async fn audit(&self) -> Result<BoxStream<'static, io::Result<Bytes>>> {
        self.fresh(&Read { caller: self.root(), linearizable: false }).await?;
        self.whole_audit().await
    }
}
