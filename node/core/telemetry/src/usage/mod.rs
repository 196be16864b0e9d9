//! Admin API for usage, prices, budgets and credits, and the leader's budget checks.
//!
//! The merge store holds only each node's monthly totals, because 1,000 machines would produce 720,000 hourly records a
//! month. `metering` counts, `reporting`, `checkpoints` and `intake` store, and `bill` sums.
//!
//! An exhausted budget stops machines without changing their desired state, so nothing has to be restored later.

mod accounts;
mod bill;
mod checkpoints;
mod credits;
pub(crate) mod intake;
mod lost_nodes;
pub(crate) mod metering;
pub(crate) mod migration;
mod observer;
mod projects;
mod reporting;
pub(crate) mod stored;
#[cfg(test)]
mod tests;
mod volumes;

use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::model::{Amounts, Meter, RaftRole, month_of, parse_month};
use fabric::{Code, NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use futures_util::future::join_all;
use raft_store::policies::{billing, update_status};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Liveness, Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Prices, SetBudget, UsageReport};
use smartnode_cluster::{Starting, decode_message, liveness, require_started, require_voter, sleep_or_shutdown};

use self::bill::Bill;
use crate::handle::Telemetry;
use crate::state::usage::UsageBatchV1;
use crate::state::usage::coverage::LOSS_MS_MAX;

/// Requests the usage that a node has not yet reported to a majority of voters.
const UNSENT: RpcKind = 381;
/// How long a report waits for nodes.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum records in a response to [`UNSENT`], so that it fits in one frame.
const UNSENT_RECORDS_MAX: usize = 4_000;
/// Maximum resources in one report.
const RESOURCES_MAX: usize = 30_000;
const BUDGET_INTERVAL: Duration = Duration::from_secs(10);
/// The amounts shown in budget alerts are refreshed only once per this many checks, because each refresh writes to the
/// ledger.
const REFRESH_PASSES: u64 = 6;
/// Maximum price or budget: one billion currency units, expressed in millionths.
const MICROS_MAX: u64 = 1_000_000_000_000_000;

/// The response to `UNSENT`: the batches, and whether they are complete.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct UnsentUsageV1(Vec<UsageBatchV1>, bool);

records!(UnsentUsageV1 = (589, 1));

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Telemetry>) {
    router.on_with(UNSENT, starting, |handle, peer, _| serve(handle, peer));
    router.on_with(intake::REPORT_USAGE, starting, serve_report);
    router.on_with(checkpoints::STORE_CHECKPOINT, starting, checkpoints::serve_store);
    router
        .on_with(checkpoints::REQUEST_CHECKPOINT, starting, |handle, peer, _| checkpoints::serve_request(handle, peer));
}

async fn serve_report(
    starting: Starting<Telemetry>,
    peer: Peer,
    body: Vec<u8>,
) -> std::result::Result<Vec<u8>, Refusal> {
    let (telemetry, request) = (require_started(&starting)?, decode_message(&body)?);
    Ok(wire::encode(&telemetry.accept_usage(peer.id, request).await?))
}

async fn serve(starting: Starting<Telemetry>, peer: Peer) -> std::result::Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    Ok(wire::encode(&require_started(&starting)?.local_unsent()))
}

impl Telemetry {
    fn local_unsent(&self) -> UnsentUsageV1 {
        let (mut batches, mut remaining, mut is_complete) =
            (self.meter().unsent().collect::<Vec<_>>(), UNSENT_RECORDS_MAX, true);
        for UsageBatchV1(_, records) in &mut batches {
            is_complete &= records.len() <= remaining;
            records.truncate(remaining);
            remaining -= records.len();
        }
        UnsentUsageV1(batches, is_complete)
    }

    async fn fetch_unsent(&self, node: NodeId) -> Option<UnsentUsageV1> {
        match node {
            _ if node == self.cluster.me() => Some(self.local_unsent()),
            _ if liveness(&self.cluster, node).0 == Liveness::Down => None,
            _ => decode_message(&self.cluster.call(node, UNSENT, Vec::new(), RPC_TIMEOUT).await.ok()?).ok(),
        }
    }

    /// The number of records that a node has not reported yet, or `None` if it does not respond.
    pub(crate) async fn count_unsent(&self, node: NodeId) -> Option<usize> {
        Some(self.fetch_unsent(node).await?.0.iter().map(|batch| batch.1.len()).sum())
    }

    /// The unsent usage of all nodes, and whether every node responded in full.
    async fn unsent_usage(&self) -> (Vec<(NodeId, UsageBatchV1)>, bool) {
        let nodes: Vec<NodeId> = self.cluster.ledger().read(|state| state.nodes.keys().copied().collect());
        let responses = join_all(nodes.iter().map(|node| self.fetch_unsent(*node))).await;
        let is_complete = responses.iter().all(|response| response.as_ref().is_some_and(|response| response.1));
        let batches = nodes
            .into_iter()
            .zip(responses)
            .flat_map(|(node, response)| response.into_iter().flat_map(|it| it.0).map(move |it| (node, it)));
        (batches.collect(), is_complete)
    }
}

async fn deliver_lost_usage(telemetry: &Telemetry) {
    let state = telemetry.cluster.ledger().read(State::clone);
    let enqueue = |node: NodeId, previous: u64, batch: &UsageBatchV1| {
        crate::sinks::enqueue_usage(telemetry, node, previous, batch)
    };
    if let Err(error) = lost_nodes::deliver(&state, telemetry.cluster.merge_store(), &enqueue).await {
        tracing::debug!(%error, "failed to queue the usage of a removed node; retrying");
    }
}

/// While this node is the leader, records crossed budget thresholds and queues the usage of lost nodes for sinks.
/// Returns when the node stops.
pub(crate) async fn watch_budgets(telemetry: Arc<Telemetry>) {
    let cluster = &telemetry.cluster;
    let mut passes = 0_u64;
    while sleep_or_shutdown(cluster, BUDGET_INTERVAL).await {
        passes += 1;
        if cluster.ledger().status().role != RaftRole::Leader {
            continue;
        }
        deliver_lost_usage(&telemetry).await;
        if cluster.ledger().read(|state| state.budgets().next().is_none()) {
            continue;
        }
        let (unsent, is_complete) = telemetry.unsent_usage().await;
        let state = cluster.ledger().read(State::clone);
        let now_ms = cluster.ledger().now_ms();
        let mut bill = Bill::new(&state, month_of(now_ms), None);
        let Ok(is_current) = bill.load(cluster.merge_store(), &unsent, now_ms).await else { continue };
        let changes = bill.threshold_changes(is_complete && is_current, passes.is_multiple_of(REFRESH_PASSES));
        for batch in changes.chunks(128) {
            let _ = cluster.submit(update_status(batch.to_vec())).await;
        }
    }
}

pub(crate) fn routes(handle: &Weak<Telemetry>) -> Vec<Route> {
    let mut routes = vec![
        bind_method(ops::GetUsage, handle, Telemetry::get_usage),
        bind_method(ops::SetPrices, handle, Telemetry::set_prices),
        bind_method(ops::SetBudget, handle, Telemetry::set_budget),
        bind_method(ops::DeleteBudget, handle, Telemetry::delete_budget),
    ];
    routes.extend(credits::routes(handle));
    routes
}

/// A month is a number such as 202612.
fn month_param(params: &Params<impl ops::Accepts<ops::MonthQuery>>) -> Result<Option<u32>> {
    const RULE: &str = "a month, such as 2026-12";
    let parse = |text: String| parse_month(&text).ok_or_else(|| Failure::invalid("month", text, RULE));
    params.get(ops::MonthQuery::MONTH, RULE)?.map(parse).transpose()
}

impl Telemetry {
    async fn get_usage(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetUsage>,
    ) -> Result<Json<UsageReport>> {
        let scope = api.tenant_scope(&read.caller, &params)?;
        let (tenant, month) = (scope.as_ref(), month_param(&params)?);
        let silent = self.request_checkpoints().await;
        self.requests.prepare_read(&read).await?;
        tenant.map_or(Ok(()), |tenant| self.requests.check_tenant(tenant))?;
        let state = self.cluster.ledger().read(State::clone);
        let now_ms = self.cluster.ledger().now_ms();
        let mut bill = Bill::new(&state, month.unwrap_or_else(|| month_of(now_ms)), tenant);
        let store = self.cluster.merge_store();
        let mut is_current = bill.load(store, &[], now_ms).await?;
        if is_current && store.is_replica() {
            // A checkpoint that only this replica has would be lost with it.
            is_current = store.flush().await;
        }
        bill.mark_incomplete_nodes(&silent, now_ms);
        bill.limit_lines();
        if bill.resource_count() > RESOURCES_MAX {
            return Err(Failure::new(
                Code::Limit,
                format!("the usage report would list more than the limit of {RESOURCES_MAX} resources"),
            )
            .hint("request one tenant at a time with --tenant"));
        }
        let is_durable = is_current && store.is_replica();
        let provisional_since_ms = (!is_durable).then(|| self.provisional_since_ms(&state, now_ms));
        Ok(Json(UsageReport { partial: !(silent.is_empty() && is_current), provisional_since_ms, ..bill.report() }))
    }

    /// The time from which a majority of voters may lack the usage that this node can read.
    fn provisional_since_ms(&self, state: &State, now_ms: u64) -> u64 {
        let age_ms = self.cluster.ledger().state_age().map(|age| age.as_millis() as u64);
        let current_ms = age_ms.map_or(state.now_ms(), |age_ms| now_ms.saturating_sub(age_ms));
        current_ms.saturating_sub(LOSS_MS_MAX)
    }

    async fn set_prices(
        self: Arc<Self>,
        write: Write,
        params: Params<ops::SetPrices>,
        JsonBody(request): JsonBody<Prices>,
    ) -> Result<Json<Prices>> {
        require_operator(&write.caller)?;
        let (from, Prices { currency, price_micros }) = (month_param(&params)?, &request);
        if currency.len() != 3 || !currency.bytes().all(|byte| byte.is_ascii_uppercase()) {
            return Err(Failure::invalid("currency", currency, "three capital letters, such as EUR"));
        }
        let mut micros = Amounts::default();
        for (name, price) in price_micros {
            let expected = || format!("one of {}", Meter::ALL.map(Meter::as_str).join(", "));
            let meter = Meter::ALL
                .into_iter()
                .find(|meter| meter.as_str() == name)
                .ok_or_else(|| Failure::invalid("meter", name, expected()))?;
            micros[meter as usize] = Some(*price)
                .filter(|it| *it <= MICROS_MAX)
                .ok_or_else(|| Failure::invalid("price", price, "at most one billion"))?;
        }
        let month = from.unwrap_or_else(|| month_of(self.cluster.ledger().now_ms()));
        let changes_currency = self.cluster.ledger().read(|state| {
            state.budgets().next().is_some() && state.latest_prices().is_some_and(|list| list.currency != *currency)
        });
        if changes_currency {
            return Err(Failure::new(Code::InUse, "cannot change the currency while budgets exist")
                .hint("delete the budgets first; to list them: smartnode usage"));
        }
        let credit =
            self.cluster.ledger().read(|state| state.credit_blocking_currency(month, currency).map(str::to_owned));
        if let Some(id) = credit {
            let message = format!("cannot change the currency of a month that has credits, such as {id}");
            return Err(Failure::new(Code::InUse, message)
                .hint(format!("start the prices in a later month with --from, or run: smartnode credit delete {id}")));
        }
        let prices = billing::Prices { currency: currency.clone(), micros };
        self.requests.set_policy(&write, billing::set_prices(month, prices)).await?;
        Ok(Json(request))
    }

    async fn set_budget(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        JsonBody(request): JsonBody<SetBudget>,
    ) -> Result<Json<SetBudget>> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        let budget = billing::Budget { micros: request.budget_micros, stops_machines: request.stop };
        if !(1..=MICROS_MAX).contains(&budget.micros) {
            return Err(Failure::invalid("budget_micros", budget.micros, "a positive amount of at most one billion"));
        }
        self.requests.prepare_read(&Read { caller: write.caller.clone(), linearizable: true }).await?;
        if self.cluster.ledger().read(|state| state.latest_prices().is_none()) {
            return Err(Failure::new(Code::Conflict, "cannot set a budget: the cluster has no price list")
                .hint("an operator must first run: smartnode price set"));
        }
        self.requests.set_policy(&write, billing::set_budget(tenant, Some(budget))).await?;
        Ok(Json(request))
    }

    async fn delete_budget(self: Arc<Self>, api: ApiState, write: Write, tenant: TenantPath) -> Result<StatusCode> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        self.requests.set_policy(&write, billing::set_budget(tenant, None)).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}
