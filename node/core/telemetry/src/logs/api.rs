//! Searches the logs stored on voters and configures log retention.

use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::model::Name;
use fabric::{NodeId, extension};
use futures_util::future::join_all;
use raft_store::policies::log_retention::{self, Retention};
use smartnode_api::Authenticator;
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{LogGap, LogMatch, LogMatches, LogRetention, TimeArg, UpdateLogRetention};
use smartnode_cluster::{decode_message, liveness};
use smartnode_log_store::{LineKey, LogMatchesV1, LogPage, LogQueryV1, NewestLines, tenant_dir_name};

use super::copies::missing_segments;
use super::inventory::{self, effective_retention};
use super::retention::{SEARCH_LOGS, TOTAL_BYTES_MAX, search};
use crate::handle::Telemetry;
use crate::state::log_catalog::gaps;

/// How long a search waits for nodes.
const RPC_TIMEOUT: Duration = Duration::from_secs(20);
/// Minimum retention size, and the maximum that a tenant may set itself.
const SIZE_RANGE: [u64; 2] = [4 << 20, 1 << 30];
/// Minimum and maximum retention time.
const AGE_RANGE_MS: [u64; 2] = [60_000, 366 * 24 * 3_600_000];
/// Default and maximum number of lines in a response.
const LINE_LIMITS: [u32; 2] = [1_000, 10_000];
pub(crate) const TIME_RULE: &str = "a duration such as 3d, or a time such as 2026-01-31T12:00:00Z";
const SEARCH_TEXT_BYTES_MAX: usize = 1_024;

/// Selects lines from a tenant's logs.
pub(crate) struct LogSearch {
    /// A case-insensitive substring.
    pub text: String,
    /// A machine or service name.
    pub name: Option<Name>,
    /// Inclusive.
    pub since: Option<TimeArg>,
    /// Exclusive.
    pub until: Option<TimeArg>,
    /// The `next` cursor of an earlier response.
    before: Option<String>,
    /// Maximum number of lines. The newest are returned.
    pub limit: u32,
}

impl LogSearch {
    pub(crate) fn parse(params: &Params<impl ops::Accepts<ops::SearchLogsQuery>>) -> Result<Self> {
        let rule = format!("1 to {}", LINE_LIMITS[1]);
        let search = LogSearch {
            text: params.get(ops::SearchLogsQuery::SEARCH, "a string")?.unwrap_or_default(),
            name: params.get(ops::SearchLogsQuery::NAME, "a name")?,
            since: params.get(ops::SearchLogsQuery::SINCE, TIME_RULE)?,
            until: params.get(ops::SearchLogsQuery::UNTIL, TIME_RULE)?,
            before: params.get(ops::SearchLogsQuery::BEFORE, "a cursor")?,
            limit: params.get(ops::SearchLogsQuery::LINES, &rule)?.unwrap_or(LINE_LIMITS[0]),
        };
        if !(1..=LINE_LIMITS[1]).contains(&search.limit) {
            return Err(Failure::invalid("lines", search.limit, rule));
        }
        if search.text.len() > SEARCH_TEXT_BYTES_MAX {
            return Err(Failure::invalid("search", search.text, format!("at most {SEARCH_TEXT_BYTES_MAX} bytes")));
        }
        Ok(search)
    }
}

fn parse_cursor(text: &str) -> Option<LineKey> {
    let mut parts = text.splitn(3, '-');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

impl Telemetry {
    /// Whether the `responding` nodes lack lines from the searched period, and the periods that all `members` lack.
    async fn check_coverage(
        &self,
        query: &LogQueryV1,
        members: &[NodeId],
        responding: &[NodeId],
    ) -> (bool, Vec<LogGap>) {
        let Ok(mut catalog) = inventory::load_catalog(&self.cluster, &query.tenant_dir).await else {
            return (true, Vec::new());
        };
        let span_ms = query.span_ms.0..query.span_ms.1;
        let missing = missing_segments(self, &query.tenant_dir, &mut catalog, responding, &span_ms).await;
        (!missing.is_empty(), gaps(&catalog.missing(members, &span_ms)))
    }

    async fn search_node(&self, node: NodeId, query: &LogQueryV1) -> Option<LogMatchesV1> {
        match node {
            _ if node == self.cluster.me() => search(self, query.clone()).await.ok(),
            _ if liveness(&self.cluster, node).0 == Liveness::Down => None,
            _ => {
                decode_message(&self.cluster.call(node, SEARCH_LOGS, extension::encode(query), RPC_TIMEOUT).await.ok()?)
                    .ok()
            }
        }
    }
}

pub(crate) fn routes(handle: &Weak<Telemetry>) -> Vec<Route> {
    vec![
        bind_method(ops::SearchLogs, handle, Telemetry::search_logs),
        bind_method(ops::GetLogRetention, handle, Telemetry::get_log_retention),
        bind_method(ops::SetLogRetention, handle, Telemetry::set_log_retention),
    ]
}

impl Telemetry {
    async fn search_logs(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::SearchLogs>,
        tenant: TenantPath,
    ) -> Result<Json<LogMatches>> {
        let (tenant, search) = (api.authorize_tenant(&read.caller, &tenant)?, LogSearch::parse(&params)?);
        self.search_all_nodes(&read, &tenant, search).await.map(Json)
    }

    async fn search_all_nodes(&self, read: &Read, tenant: &Name, params: LogSearch) -> Result<LogMatches> {
        let (policy, now_ms) = (self.log_retention(read, tenant).await?, self.cluster.now_ms());
        let since_ms =
            params.since.map_or(0, |since| since.to_unix_ms(now_ms)).max(now_ms.saturating_sub(policy.for_ms));
        let parse = |text: &str| {
            parse_cursor(text).ok_or_else(|| Failure::invalid("before", text, "the cursor from an earlier search"))
        };
        let before = params.before.as_deref().map(parse).transpose()?;
        let until_ms = params.until.map_or(u64::MAX, |until| until.to_unix_ms(now_ms));
        let span_ms = (since_ms, before.map_or(until_ms, |(at_ms, ..)| until_ms.min(at_ms.saturating_add(1))));
        let query = LogQueryV1 {
            tenant_dir: tenant_dir_name(tenant, self.tenancy.tenant_created_ms(tenant)),
            text: params.text,
            name: params.name,
            span_ms,
            limit: params.limit,
            page: LogPage { before },
        };
        let nodes = inventory::members(&self.cluster);
        let responses = join_all(nodes.iter().map(|node| self.search_node(*node, &query))).await;
        let (unreachable, mut newest) =
            (responses.iter().filter(|response| response.is_none()).count(), NewestLines::default());
        let responding: Vec<NodeId> =
            nodes.iter().zip(&responses).filter(|it| it.1.is_some()).map(|it| *it.0).collect();
        let (is_incomplete, gaps) = self.check_coverage(&query, &nodes, &responding).await;
        let partial = is_incomplete || unreachable >= nodes.len().min(2);
        let cutoff = responses.iter().flatten().filter_map(LogMatchesV1::next_page).max();
        for found in responses.into_iter().flatten() {
            newest.more_before_ms = newest.more_before_ms.max(found.more_before_ms);
            found.lines.into_iter().for_each(|line| newest.add(line, query.limit));
        }
        let merged = newest.into_matches();
        let next = merged.next_page().max(cutoff).map(|next| next.min(before.unwrap_or(next)));
        let next = next.map(|(at_ms, machine, ordinal)| format!("{at_ms}-{machine}-{ordinal}"));
        let LogMatchesV1 { lines, more_before_ms } = merged;
        let lines = lines.into_iter().map(|(_, name, it)| LogMatch {
            at_ms: it.at_ms,
            machine: name.to_string(),
            stderr: it.stderr,
            text: it.text,
        });
        Ok(LogMatches { lines: lines.collect(), more_before_ms, next, partial, gaps, ..LogMatches::default() })
    }

    async fn get_log_retention(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        tenant: TenantPath,
    ) -> Result<Json<LogRetention>> {
        self.log_retention(&read, &api.authorize_tenant(&read.caller, &tenant)?).await.map(Json)
    }

    async fn log_retention(&self, read: &Read, tenant: &Name) -> Result<LogRetention> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let (size_bytes, for_ms) = self.cluster.ledger().read(|state| effective_retention(state, tenant));
        Ok(LogRetention { size_bytes, for_ms })
    }

    async fn set_log_retention(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        JsonBody(update): JsonBody<UpdateLogRetention>,
    ) -> Result<Json<LogRetention>> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        self.requests.prepare_read(&Read { caller: write.caller.clone(), linearizable: true }).await?;
        let current = self.cluster.ledger().read(|state| match state.log_retention(tenant) {
            Some(own) => (own.bytes, own.for_ms),
            None => effective_retention(state, tenant),
        });
        let (size_bytes, for_ms) = (update.size_bytes.unwrap_or(current.0), update.for_ms.unwrap_or(current.1));
        let max_bytes = if write.caller.rights == Rights::Operator { TOTAL_BYTES_MAX } else { SIZE_RANGE[1] };
        if size_bytes > 0 && !(SIZE_RANGE[0]..=max_bytes).contains(&size_bytes) {
            return Err(Failure::invalid(
                "size_bytes",
                size_bytes,
                format!("0, or 4 MiB to {}", fabric::human::bytes(max_bytes)),
            ));
        }
        if !(AGE_RANGE_MS[0]..=AGE_RANGE_MS[1]).contains(&for_ms) {
            return Err(Failure::invalid("for_ms", for_ms, "1 minute to 366 days"));
        }
        self.requests.set_policy(&write, log_retention::set(tenant, Retention { bytes: size_bytes, for_ms })).await?;
        Ok(Json(LogRetention { size_bytes, for_ms }))
    }
}
