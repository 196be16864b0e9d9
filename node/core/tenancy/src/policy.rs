//! Admin API for tenant policies, owned domains and dedicated nodes.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use fabric::model::{Bound, Limit, Name, Quota, TenantRecord, is_wildcard};
use raft_store::command::{Command, TenantChange, TenantPolicyCommand};
use smartnode_api::TenantLimits;
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{DedicateNode, Dedication, List, OwnedDomain, TenantLimit, TenantPolicy, parse_name};
use smartnode_cluster::{find_node, rate_exceeded};

use crate::domains;
use crate::handle::Tenancy;

fn policy_command(action: TenantPolicyCommand) -> Command {
    Command::TenantPolicy(Box::new(action))
}

fn to_strings<T: ToString>(items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

impl Tenancy {
    /// A tenant's policy, according to the local replica.
    pub fn tenant_policy(&self, tenant: &Name) -> TenantPolicy {
        self.cluster.ledger().read(|state| {
            let (tally, bounds, policy) =
                (state.tally(tenant), state.bounds_of(tenant), state.tenant_policy_of(tenant));
            let limit = |(bound, name, _): (Bound, &str, _)| {
                (name.to_owned(), TenantLimit { most: state.limit_of(tenant, bound, true), used: tally.used(bound) })
            };
            TenantPolicy {
                guarded: bounds.as_ref().is_some_and(|bounds| bounds.is_restricted),
                limits: Bound::ALL.map(limit).into(),
                ports: to_strings(state.granted_ports(tenant)),
                reach: to_strings(bounds.iter().flat_map(|bounds| &bounds.allowed_ranges)),
                require_dedicated: state.requires_dedicated(tenant),
                allow_builds: state.allows_builds(tenant),
                nodes: to_strings(policy.dedicated_nodes.iter().filter_map(|node| Some(&state.nodes.get(node)?.name)))
                    .into(),
            }
        })
    }

    /// Changes a tenant's quota and policy in one ledger entry. If `new` is `Some(parent)`, also creates the tenant.
    pub async fn change_tenant_policy(
        &self,
        write: &Write,
        (name, new): (&Name, Option<Option<Name>>),
        quota: Vec<Limit>,
        change: TenantPolicyChange,
    ) -> Result<TenantRecord> {
        let TenantPolicyChange { limits, ports, egress_ranges: reach, is_restricted, require_dedicated, allow_builds } =
            change;
        if matches!(new, Some(Some(_))) || self.cluster.ledger().read(|state| state.root_tenant(name) != *name) {
            super::effect_checks::check_subtenant_limits(&limits)?;
        }
        let tenant = name.clone();
        let mut change = TenantChange { quota: quota.clone(), limits, ports, allowed_ranges: reach, is_restricted };
        self.cluster.ledger().read(|state| state.keep_stated_restriction(name, &mut change));
        let expected_revision = write.if_revision;
        let action = match (new.clone(), require_dedicated, allow_builds) {
            (Some(parent), ..) => TenantPolicyCommand::Create { tenant, parent, change },
            (None, None, None) => TenantPolicyCommand::Change { tenant, change, expected_revision },
            (None, Some(_), Some(allowed)) => {
                return Err(Failure::invalid("allow_builds", allowed, "a request without require_dedicated"));
            }
            (None, None, Some(allowed)) => {
                TenantPolicyCommand::AllowBuilds { allowed, tenant, change: Box::new(change), expected_revision }
            }
            (None, Some(required), None) => {
                TenantPolicyCommand::RequireDedicated { required, tenant, change: Box::new(change), expected_revision }
            }
        };
        let outcome = self.requests.write(write, policy_command(action)).await?;
        // A dry run does not change the ledger, so the record may be missing or still have the old limits.
        let (parent, created_ms) = (new.flatten(), self.cluster.now_ms());
        let fallback = TenantRecord { name: name.clone(), parent, quota: Quota::default(), created_ms, revision: 0 };
        let record = self.cluster.ledger().read(|state| state.tenants.get(name).cloned()).unwrap_or(fallback);
        let mut record = self.cluster.ledger().as_written(&outcome, record);
        quota.into_iter().for_each(|limit| record.quota.set(limit));
        Ok(record)
    }
}

#[async_trait]
impl TenantLimits for Tenancy {
    fn payer(&self, tenant: &Name) -> Option<Name> {
        let bounds = self.requests.cluster().ledger().bounds_of(tenant)?;
        bounds.is_restricted.then_some(bounds.root)
    }

    fn limit_scope(&self, tenant: &Name) -> LimitScope {
        self.requests.limit_scope(tenant)
    }

    async fn throttle_service_request(&self, tenant: &Name) -> Result<()> {
        let LimitScope { name, per_second: Some(rate) } = self.limit_scope(tenant) else { return Ok(()) };
        if self.service_requests.wait(&name, rate).await { Ok(()) } else { Err(rate_exceeded("request", rate)) }
    }
}

pub(crate) fn routes(handle: &Weak<Tenancy>) -> Vec<Route> {
    vec![
        bind_method(ops::DedicateNode, handle, Tenancy::dedicate_node),
        bind_method(ops::ListOwnedDomains, handle, Tenancy::list_owned_domains),
        bind_method(ops::ClaimDomain, handle, Tenancy::claim_domain),
        bind_method(ops::ReleaseDomain, handle, Tenancy::release_domain),
    ]
}

fn parse_host(text: &str) -> Result<String> {
    let host = fabric::model::parse_host(text.strip_suffix('/').unwrap_or(text)).filter(|host| !is_wildcard(host));
    host.ok_or_else(|| Failure::invalid("domain", text, "a name such as example.org, which includes its subdomains"))
}

impl Tenancy {
    async fn dedicate_node(
        self: Arc<Self>,
        write: Write,
        PathParams(node): PathParams<String>,
        JsonBody(request): JsonBody<DedicateNode>,
    ) -> Result<Json<Dedication>> {
        require_operator(&write.caller)?;
        let tenant = request.tenant.as_deref().map(|tenant| parse_name("tenant", tenant)).transpose()?;
        self.cluster.ledger().linearizable().await?;
        let node = find_node(&self.cluster, &node)?.id;
        let warnings = self.cluster.ledger().read(Clone::clone).dedication_warnings(node, tenant.as_ref());
        self.requests.write(&write, policy_command(TenantPolicyCommand::Dedicate { node, tenant })).await?;
        Ok(Json(Dedication { tenant: request.tenant, warnings }))
    }

    async fn list_owned_domains(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<OwnedDomain>>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        self.requests.prepare_read(&read).await?;
        self.requests.check_tenant(tenant)?;
        let all = self.cluster.ledger().read(|state| state.domains.clone());
        let page = self.requests.paginate(
            &query,
            all.values().filter(|it| it.tenant == *tenant).map(|it| (it.host.clone(), domains::domain_view(it))),
        );
        Ok(Json(List::from_page(page, |domain| domain.name.clone())))
    }

    async fn claim_domain(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, domain): ResourcePath,
    ) -> Result<Json<OwnedDomain>> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        let host = parse_host(&domain)?;
        self.requests.throttle_write(&write.caller).await?;
        self.verify_domain(&write, tenant, &host).await.map(Json)
    }

    async fn release_domain(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, domain): ResourcePath,
    ) -> Result<StatusCode> {
        let (tenant, host) = (api.authorize_tenant(&write.caller, &tenant)?, parse_host(&domain)?);
        self.requests.write(&write, policy_command(TenantPolicyCommand::Release { tenant, host })).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}
