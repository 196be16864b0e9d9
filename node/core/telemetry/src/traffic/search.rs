//! Searches the access logs of all nodes that have any.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::model::{Domain, Name, wildcard_of};
use fabric::{NodeId, Peer, Refusal, RpcKind, RpcRouter, wire};
use futures_util::{StreamExt, stream};
use raft_store::state::State;
use smartnode_api::Authenticator;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Liveness, Read, Rights};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops::{self, SearchLogsQuery};
use smartnode_api_types::types::{LogMatch, LogMatches, TimeArg};
use smartnode_cluster::{Starting, decode_message, liveness, require_started, require_voter};
use smartnode_data_io::stream::blocking;
use smartnode_ingress::access_log::{AccessLinesV1, AccessLogFiles, AccessQueryV1, NewestAccessLines};

use super::rpc::{ROUTE_BYTES_MAX, retention};
use crate::handle::Telemetry;
use crate::logs::api::LogSearch;

/// Searches a node's access log.
pub(crate) const SEARCH_ACCESS_LOG: RpcKind = 980;
const RPC_TIMEOUT: Duration = Duration::from_secs(20);
/// Bounds the memory for the responses to one search.
const CONCURRENT_NODES: usize = 16;
/// Shown for a request that reached no machine, or one that no longer exists.
const NO_MACHINE: &str = "-";

pub(crate) fn routes(handle: &Weak<Telemetry>) -> Vec<Route> {
    vec![bind_method(ops::SearchAccessLog, handle, Telemetry::search_access_log)]
}

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Telemetry>) {
    router.on_with(SEARCH_ACCESS_LOG, starting, serve);
}

async fn serve(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    Ok(wire::encode(&search_here(&*require_started(&starting)?, decode_message(&body)?).await?))
}

async fn search_here(telemetry: &Telemetry, query: AccessQueryV1) -> Result<AccessLinesV1, Refusal> {
    let Some(files) = telemetry.cluster.seams().disk.path().map(AccessLogFiles::new) else {
        return Ok(AccessLinesV1::default());
    };
    let ledger = telemetry.cluster.ledger();
    let (root, skew_ms) = (Some(ledger.read(|state| state.root_tenant(&query.tenant))), ledger.clock_skew_ms());
    let permit = telemetry.logs.searches.acquire(&root).await;
    // Hold the permit until the thread finishes, even if the client disconnects.
    let found = blocking(move || (files.search(&query, skew_ms), permit).0).await;
    found.and_then(|found| found).map_err(|error| Refusal::internal(error.to_string()))
}

async fn search_node(telemetry: &Telemetry, node: NodeId, query: &AccessQueryV1) -> Option<AccessLinesV1> {
    let cluster = &telemetry.cluster;
    match node {
        _ if node == cluster.me() => search_here(telemetry, query.clone()).await.ok(),
        _ if liveness(cluster, node).0 == Liveness::Down => None,
        _ => decode_message(&cluster.call(node, SEARCH_ACCESS_LOG, wire::encode(query), RPC_TIMEOUT).await.ok()?).ok(),
    }
}

async fn search_all(telemetry: &Telemetry, state: &State, query: &AccessQueryV1) -> LogMatches {
    let mut searches = Vec::new();
    for id in state.access_log_nodes() {
        searches.push(async move { (id, search_node(telemetry, id, query).await) });
    }
    let (mut newest, mut unreachable) = (NewestAccessLines::new(query.limit), BTreeSet::<String>::new());
    let mut responses = stream::iter(searches).buffer_unordered(CONCURRENT_NODES);
    while let Some((id, response)) = responses.next().await {
        unreachable.extend(state.nodes.get(&id).filter(|_| response.is_none()).map(|node| node.name.to_string()));
        newest.merge(response.unwrap_or_default());
    }
    let AccessLinesV1 { lines, more_before_us } = newest.into_page();
    let names: BTreeMap<String, &Name> = state.machines_of(&query.tenant).map(|it| (it.id.short(), &it.name)).collect();
    let to_match = |(at_us, text): (u64, String)| {
        let name = text.split(' ').find_map(|word| names.get(word.strip_prefix("machine=")?));
        let machine = name.map_or(NO_MACHINE, |name| name.as_str()).to_owned();
        LogMatch { at_ms: at_us / 1_000, machine, stderr: text.contains(" status=5"), text }
    };
    LogMatches {
        lines: lines.into_iter().map(to_match).collect(),
        more_before_ms: more_before_us.map(|at_us| at_us.div_ceil(1_000)),
        next: more_before_us.map(|at_us| at_us.to_string()),
        partial: !unreachable.is_empty(),
        unreachable: unreachable.into_iter().collect(),
        gaps: Vec::new(),
    }
}

/// Spells a route as the ingress does, and keeps a final slash.
pub(super) fn normalize_route(text: &str) -> Option<String> {
    let route = Domain::parse(Some(text).filter(|text| text.len() <= ROUTE_BYTES_MAX)?.trim_end_matches('/'))?;
    Some(format!("{}{}{}", route.host, route.path, if text.ends_with('/') { "/" } else { "" }))
}

fn is_routed(state: &State, tenant: &Name, route: &str) -> bool {
    let Some(Domain { host, .. }) = Domain::parse(route.trim_end_matches('/')) else { return false };
    state.has_route_at(tenant, &host)
        || wildcard_of(&host).is_some_and(|wildcard| state.has_route_at(tenant, &wildcard))
}

/// The routes that a search is limited to: the current ones of a service or machine, and `route`.
fn select_routes(
    state: &State,
    tenant: &Name,
    name: Option<&Name>,
    route: Option<&str>,
) -> Result<Option<Vec<String>>, Failure> {
    let mut routes = Vec::new();
    if let Some(name) = name {
        let spec = match (state.service(tenant, name), state.machine_by_name(tenant, name)) {
            (Some(service), _) => &service.spec.machine,
            (_, Some(machine)) => &machine.spec,
            _ => return Err(Failure::not_found("machine", name)),
        };
        let domains = spec.options.domains.iter().filter_map(|text| Domain::parse(text));
        routes.extend(domains.map(|it| format!("{}{}/", it.host, it.path)));
    }
    if let Some(route) = route {
        let unknown = || Failure::not_found("route", route).hint("smartnode ingress list");
        routes.push(normalize_route(route).ok_or_else(unknown)?);
    }
    Ok((name.is_some() || route.is_some()).then_some(routes))
}

impl Telemetry {
    async fn search_access_log(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::SearchAccessLog>,
        tenant: TenantPath,
    ) -> Result<Json<LogMatches>, Failure> {
        let (tenant, search) = (api.authorize_tenant(&read.caller, &tenant)?, LogSearch::parse(&params)?);
        let before_us = params.get::<u64>(SearchLogsQuery::BEFORE, "the cursor from an earlier search")?;
        let route = params.get::<String>(ops::AccessLogQuery::ROUTE, "a route")?;
        self.requests.prepare_read(&read).await?;
        let (state, now_ms) = (self.cluster.ledger().read(State::clone), self.cluster.ledger().now_ms());
        let retention = retention(&state, &tenant).ok_or_else(|| Failure::not_found("tenant", &tenant))?;
        if retention.bytes == 0 {
            return Ok(Json(LogMatches::default()));
        }
        let mut hidden = match &read.caller.rights {
            Rights::Tenant(reader) => self.tenancy.names_hidden_from(reader).nodes,
            _ => Vec::new(),
        };
        hidden.sort();
        let micros = |time: TimeArg| time.to_unix_ms(now_ms).saturating_mul(1_000);
        let query = AccessQueryV1 {
            routes: select_routes(&state, &tenant, search.name.as_ref(), route.as_deref())?,
            tenant,
            created_ms: retention.created_ms,
            visible_from_ms: state.time_of(retention.created_ms).max(now_ms.saturating_sub(retention.for_ms)),
            text: search.text,
            since_us: search.since.map_or(0, micros),
            until_us: search.until.map_or(u64::MAX, micros).min(before_us.unwrap_or(u64::MAX)),
            limit: search.limit,
            hidden,
        };
        let found = search_all(&self, &state, &query).await;
        // The lines of a deleted route remain searchable.
        match route.filter(|route| found.lines.is_empty() && !found.partial && !is_routed(&state, &query.tenant, route))
        {
            Some(route) => Err(Failure::not_found("route", route).hint("smartnode ingress list")),
            None => Ok(Json(found)),
        }
    }
}
