//! Admin API handlers for nodes and join tokens.

use std::time::Duration;

use async_trait::async_trait;
use fabric::limits::WRITE_TIMEOUT;
use fabric::model::{NodeRecord, Role};
use fabric::{Code, Digest, JoinToken, NodeId, Refusal, TokenId, random_bytes, retry};
use raft_store::command::{Command, NodePatch, Outcome, RoleCommand, RoleStep};
use raft_store::state::{State, TokenRecord};
use smartnode_api::Quorum;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{DataLoss, NewTokenResponse, Token};
use tokio::time::Instant;

use super::views::{find_node, node_view};
use crate::admission;
use crate::cluster::wait_for_ledger;
use crate::requests::Requests;

/// The hint shown when removal of the last voter is refused.
pub const LAST_VOTER_HINT: &str = "add another voter first (`smartnode token create --role voter`); to dissolve the cluster, run `smartnode leave` \
     on every other node and then on this one";
/// Pause between two attempts to remove a node that is still a voter.
const REMOVE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a leaving voter waits to be replaced. A successor that has just joined must first copy the ledger.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(50);
/// How long a leaving node waits for the machines that have moved away to start.
const MOVES_TIMEOUT: Duration = Duration::from_secs(50);
/// Maximum number of peer addresses in a printed join command.
const JOIN_PEERS_MAX: usize = 3;

impl Requests {
    pub fn newest_ca(&self) -> Result<Digest> {
        let newest = |state: &State| state.cas.iter().max_by_key(|(_, ca)| ca.revision).map(|(digest, _)| *digest);
        let newest = self.cluster().ledger().read(newest);
        newest.ok_or_else(|| Failure::new(Code::NotReady, "this node has not received the cluster CA yet"))
    }

    /// Addresses for a join command: this node and up to two other live voters. Workers cannot admit nodes.
    fn join_peers(&self) -> Vec<String> {
        let active = self.cluster().membership().active();
        let voters: Vec<NodeId> = self.cluster().ledger().read(|state| {
            let others = state.nodes.values().filter(|node| node.role == Role::Voter && node.id != self.cluster().me());
            others.map(|node| node.id).collect()
        });
        let supplements = self.cluster().gossip().supplements();
        let mut others: Vec<_> = voters.iter().filter(|node| active.contains_key(node)).collect();
        others.sort_by_key(|node| supplements.host(**node).is_some_and(|host| host.nat.is_some()));
        let others = others.into_iter().map(|node| active[node]);
        let all = std::iter::once(self.cluster().advertise().current()).chain(others);
        all.take(JOIN_PEERS_MAX).map(|address| address.to_string()).collect()
    }

    /// Hands over a node's data and removes the node. Returns the data that is lost with it.
    pub async fn hand_over_and_remove(&self, write: &Write, node: NodeId, force: bool) -> Result<DataLoss> {
        let (cluster, name) = (self.cluster(), self.cluster().node_name(node));
        if !force {
            cluster.check_strict_removal(node)?;
        }
        if write.dry_run {
            self.remove_when_demoted(write, node, force).await?;
            return Ok(cluster.plan_removal(node, force).await?);
        }
        if !force {
            self.wait_for_moves(node).await;
        }
        if cluster.role() == Role::Voter {
            // A removal that the ledger would reject must not seal the node.
            cluster.ledger().linearizable().await?;
            self.remove_when_demoted(&Write { dry_run: true, ..write.clone() }, node, force).await?;
        }
        let (handover, loss) = Box::pin(cluster.prepare_removal(node, force)).await?;
        if node == cluster.me() {
            cluster.announce_data_loss(&loss).await;
        }
        // Peers disconnect a removed node immediately, so the response to its own removal may never arrive.
        let removed = tokio::select! {
            biased;
            () = cluster.transport().wait_removed(), if node == cluster.me() => Ok(()),
            removed = self.remove_when_demoted(write, node, force) => removed,
        };
        if let (Err(failure), Some(handover)) = (&removed, handover)
            && failure.refusal.code != Code::Timeout
        {
            handover.removal_refused();
        }
        removed?;
        cluster.report_data_loss(&name, &loss);
        Ok(loss)
    }

    /// The remedy for a node that still has machines or volumes.
    fn drain_hint(&self, node: NodeId) -> String {
        let (cluster, name) = (self.cluster(), self.cluster().node_name(node));
        let is_up = node == cluster.me() || cluster.membership().active().contains_key(&node);
        let start = if is_up { String::new() } else { format!("start {name} and ") };
        format!("{start}run `smartnode node drain {name} --wait` first, or use --force to abandon the node's data")
    }

    /// Waits for moves of other operations, such as a drain. A moved machine keeps a reservation on its source until it
    /// runs, and the ledger does not remove a node that has one.
    async fn wait_for_moves(&self, node: NodeId) {
        let limit = if node == self.cluster().me() { MOVES_TIMEOUT } else { WRITE_TIMEOUT };
        let settled = wait_for_ledger(self.cluster(), move |state| state.machines_reserved_on(node).next().is_none());
        let _ = tokio::time::timeout(limit, settled).await;
    }

    /// Removes a node, retrying until it is no longer a voter or the wait times out.
    async fn remove_when_demoted(&self, write: &Write, node: NodeId, force: bool) -> Result<()> {
        let tombstone = admission::sign_tombstone(self.cluster(), node).await?;
        let command = Command::RemoveNode { node, tombstone, force, expected_revision: write.if_revision };
        let deadline = Instant::now() + if node == self.cluster().me() { SUCCESSOR_TIMEOUT } else { WRITE_TIMEOUT };
        let delay = |failure: &Failure, _| {
            (failure.refusal.code == Code::Votes && Instant::now() < deadline).then_some(REMOVE_RETRY_DELAY)
        };
        match retry(|| self.write(write, command.clone()), delay).await {
            Err(mut failure) if failure.refusal.code == Code::LastVoter => {
                failure.refusal.hint = Some(LAST_VOTER_HINT.to_owned());
                Err(failure)
            }
            Err(failure) if [Code::InUse, Code::LastCopy].contains(&failure.refusal.code) => {
                Err(failure.hint(self.drain_hint(node)))
            }
            removed => removed.map(drop),
        }
    }
}

impl Requests {
    /// Creates a join token.
    pub async fn create_token(&self, write: &Write, new: NewToken) -> Result<NewTokenResponse> {
        let entropy = &*self.cluster().seams().entropy;
        let ca = self.newest_ca()?;
        let token = JoinToken { id: TokenId(random_bytes(entropy)), secret: random_bytes(entropy), ca };
        let command = Command::CreateToken {
            id: token.id,
            secret_hash: token.secret_hash(),
            role: new.role,
            uses: new.uses,
            ttl_ms: new.ttl_ms,
        };
        let applied = self.write_with_index(write, command).await?;
        let now_ms = self.cluster().ledger().now_ms();
        let recorded = self.cluster().ledger().read(|state| state.tokens.get(&token.id).map(token_view));
        // Detect a retry with the same idempotency key: the ledger returns the original request's revision and does not
        // store the token generated here.
        if recorded.is_none() && applied.outcome != (Outcome::Done { revision: applied.index }) {
            return Err(token_already_issued().into());
        }
        let view = recorded.unwrap_or(Token {
            id: token.id.to_string(),
            role: new.role.into(),
            expires_ms: now_ms + new.ttl_ms,
            uses_left: new.uses,
            created_ms: now_ms,
        });
        // Read the CA again, in case a rotation started while the token was being written.
        let token = JoinToken { ca: self.newest_ca()?, ..token };
        Ok(NewTokenResponse::new(view, token.to_string(), &self.join_peers()))
    }

    /// Lists the join tokens that are still valid.
    pub async fn list_tokens(&self, read: &Read, query: &Query) -> Result<Page<Token>> {
        self.prepare_read(read).await?;
        let now_ms = self.cluster().ledger().now_ms();
        let live: Vec<Token> = self
            .cluster()
            .ledger()
            .read(|state| state.tokens.values().filter(|token| token.expires_ms > now_ms).map(token_view).collect());
        Ok(self.paginate(query, live.into_iter().map(|token| (token.id.clone(), token))))
    }

    pub async fn revoke_token(&self, write: &Write, id: TokenId) -> Result<()> {
        self.write(write, Command::RevokeToken { id }).await.map(drop)
    }

    /// Lists the cluster's nodes, sorted by name. Supports the query's `after`, `limit` and `labels`.
    pub async fn list_nodes(&self, read: &Read, query: &Query) -> Result<Page<NodeView>> {
        self.prepare_read(read).await?;
        let mut records: Vec<_> = self.cluster().ledger().read(|state| state.nodes.values().cloned().collect());
        records.retain(|record: &NodeRecord| query.is_after_cursor(record.name.as_str()));
        records.sort_by(|a, b| a.name.cmp(&b.name));
        let labelled = records.into_iter().filter(|record| query.matches_labels(&record.labels));
        let ledger = self.cluster().ledger().status();
        let view = |record: NodeRecord| (record.name.to_string(), node_view(self.cluster(), &ledger, record));
        Ok(self.paginate(query, labelled.map(view)))
    }

    /// Finds a node by name, id or unambiguous id prefix (at least 6 digits).
    pub async fn node(&self, read: &Read, node: &str) -> Result<One<NodeView>> {
        self.prepare_read(read).await?;
        Ok(self.single_item(node_view(
            self.cluster(),
            &self.cluster().ledger().status(),
            find_node(self.cluster(), node)?,
        )))
    }

    /// Cordons or uncordons a node. Uncordoning also stops a drain.
    pub async fn cordon(&self, write: &Write, node: &str, cordoned: bool) -> Result<One<NodeView>> {
        let node = find_node(self.cluster(), node)?.id;
        // Uncordoning also ends a drain, but cordoning does not start one.
        let draining = (!cordoned).then_some(false);
        let patch = NodePatch { cordoned: Some(cordoned), draining, ..NodePatch::default() };
        let command = Command::UpdateNode { node, patch: Box::new(patch), expected_revision: write.if_revision };
        let outcome = self.write(write, command).await?;
        let record = self.cluster().ledger().as_written(&outcome, find_node(self.cluster(), &node.to_string())?);
        Ok(self.single_item(node_view(self.cluster(), &self.cluster().ledger().status(), record)))
    }

    /// Starts to promote or demote a node. Does nothing if the node already has the role.
    pub async fn set_role(&self, write: &Write, node: &str, role: Role) -> Result<One<NodeView>> {
        let step = match role {
            Role::Voter => RoleStep::Promote,
            Role::Worker => RoleStep::Demote,
            Role::Witness => return Err(Failure::invalid("role", "witness", "voter or worker")),
        };
        let (cluster, node) = (self.cluster(), find_node(self.cluster(), node)?.id);
        if role == Role::Worker {
            cluster.check_strict_demotion(node)?;
        }
        let command = RoleCommand { node, step, expected_revision: write.if_revision };
        let applied = self.write_with_index(write, command.into()).await?;
        if !write.dry_run {
            cluster.ledger().wait_applied(applied.index).await?;
        }
        Ok(self.single_item(node_view(cluster, &cluster.ledger().status(), find_node(cluster, &node.to_string())?)))
    }

    /// Removes a node and revokes its certificate. Unless forced, fails while the node owns machines (`in-use`) or has
    /// data that it cannot hand over (`last-copy`).
    pub async fn remove_node(&self, write: &Write, node: &str, force: bool) -> Result<DataLoss> {
        let node = find_node(self.cluster(), node)?.id;
        self.hand_over_and_remove(write, node, force).await
    }
}

#[async_trait]
impl Quorum for Requests {
    fn ledger_age_ms(&self) -> u64 {
        self.staleness_ms()
    }

    async fn confirm_quorum(&self) -> Result<()> {
        Ok(self.cluster().ledger().confirm_quorum().await?)
    }

    fn recent_leader_term(&self) -> Option<u64> {
        self.cluster().ledger().recent_leader_term()
    }

    async fn confirm_term(&self, term: u64) -> Result<()> {
        Ok(self.cluster().ledger().confirm_term(term).await?)
    }
}

/// The error for a retried token creation. The original secret is not stored, so it cannot be returned again, and an
/// idempotent retry must not create a second token.
pub fn token_already_issued() -> Refusal {
    Refusal::new(
        Code::Exists,
        "an earlier attempt of this request already created a token, and its secret cannot be shown again",
    )
    .hint("retry with a new idempotency key, and revoke the unused token (see `smartnode token list`)")
}

fn token_view(token: &TokenRecord) -> Token {
    Token {
        id: token.id.to_string(),
        role: token.role.into(),
        expires_ms: token.expires_ms,
        uses_left: token.max_uses.saturating_sub(token.admitted.len() as u32),
        created_ms: token.created_ms,
    }
}

/// The error for an action that requires root on this node.
pub fn local_root_only(action: &str) -> Refusal {
    Refusal::new(Code::Denied, format!("{action} requires root on this node"))
}
