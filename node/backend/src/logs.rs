//! Searches the logs that voters keep, and sets how much they keep.

use std::time::Duration;

use async_trait::async_trait;
use fabric::ids::NodeId;
use fabric::model::{Name, Role};
use fabric::wire;
use futures_util::future::join_all;
use raft_store::command::{Policy, PolicyKey, PolicyKind};
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::types::{FoundLine, FoundLines, LogRetention};
use smartnode_machines::logs::keep::{ALL_BYTES_MAX, SEARCH_LOGS, retention, search};
use smartnode_member::asks;
use smartnode_member::liveness::liveness;
use smartnode_storage::logs::{FoundV1, LogQueryV1, Newest, owner};

use super::NodeBackend;

/// How long a search waits for nodes.
const DEADLINE: Duration = Duration::from_secs(20);
/// The least size, and the most that a tenant chooses by itself.
const BYTES: [u64; 2] = [4 << 20, 1 << 30];
/// The shortest time and the longest.
const FOR_MS: [u64; 2] = [60_000, 366 * 24 * 3_600_000];

impl NodeBackend {
    async fn lines_of(&self, node: NodeId, query: &LogQueryV1) -> Option<FoundV1> {
        match node {
            _ if node == self.cluster.me => search(&self.context, query.clone()).await.ok(),
            _ if liveness(&self.cluster, node).0 == Liveness::Down => None,
            _ => asks::read(&self.cluster.call(node, SEARCH_LOGS, wire::encode(query), DEADLINE).await.ok()?).ok(),
        }
    }
}

#[async_trait]
impl LogBackend for NodeBackend {
    async fn search_logs(&self, read: &Read, tenant: &Name, asked: LogSearch) -> Result<FoundLines> {
        let (kept, now_ms) = (self.log_retention(read, tenant).await?, self.cluster.now_ms());
        let since_ms = asked.since.map_or(0, |since| since.at_ms(now_ms)).max(now_ms.saturating_sub(kept.for_ms));
        let span_ms = (since_ms, asked.until.map_or(u64::MAX, |until| until.at_ms(now_ms)));
        let query = LogQueryV1 {
            owner: owner(tenant, self.made_ms(tenant)),
            text: asked.text,
            name: asked.name,
            span_ms,
            limit: asked.limit,
        };
        // Any node of this role may have been a voter when the lines were printed.
        let nodes: Vec<NodeId> = self
            .cluster
            .ledger
            .read(|state| state.nodes.values().filter(|node| node.role == Role::Voter).map(|node| node.id).collect());
        let answers = join_all(nodes.iter().map(|node| self.lines_of(*node, &query))).await;
        let (silent, mut newest) = (answers.iter().filter(|answer| answer.is_none()).count(), Newest::default());
        for found in answers.into_iter().flatten() {
            newest.more_before_ms = newest.more_before_ms.max(found.more_before_ms);
            found.lines.into_iter().for_each(|line| newest.add(line, query.limit));
        }
        let FoundV1 { lines, more_before_ms } = newest.found();
        let lines = lines.into_iter().map(|(_, name, it)| FoundLine {
            at_ms: it.at_ms,
            machine: name.to_string(),
            stderr: it.stderr,
            text: it.text,
        });
        Ok(FoundLines { lines: lines.collect(), more_before_ms, partial: silent >= nodes.len().min(2) })
    }

    async fn log_retention(&self, read: &Read, tenant: &Name) -> Result<LogRetention> {
        self.fresh(read).await?;
        self.check_tenant(tenant)?;
        let (size_bytes, for_ms) = self.cluster.ledger.read(|state| retention(state, tenant));
        Ok(LogRetention { size_bytes, for_ms })
    }

    async fn set_log_retention(
        &self,
        write: &Write,
        tenant: &Name,
        LogRetention { size_bytes, for_ms }: LogRetention,
    ) -> Result<()> {
        let most = if write.caller.rights == Rights::Operator { ALL_BYTES_MAX } else { BYTES[1] };
        if size_bytes > 0 && !(BYTES[0]..=most).contains(&size_bytes) {
            return Err(Failure::invalid(
                "size_bytes",
                size_bytes,
                format!("0, or 4 MiB to {}", fabric::human::bytes(most)),
            ));
        }
        if !(FOR_MS[0]..=FOR_MS[1]).contains(&for_ms) {
            return Err(Failure::invalid("for_ms", for_ms, "a minute to 366 days"));
        }
        self.set_policy(
            write,
            PolicyKey::new(PolicyKind::Logs, Some(tenant), ""),
            Some(Policy::Logs { bytes: size_bytes, for_ms }),
        )
        .await
    }
}
