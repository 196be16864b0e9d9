//! Makes this node a cluster member: `init` bootstraps a new cluster, and `join` joins an existing one. Both can be
//! rerun after a crash at any step.
//!
//! The node key is written first and never replaced. The `cluster` file is written last and is the commit point. On the
//! first node, that file also stores the `InitCluster` command and the default protection until they are in the ledger.

mod local;

use std::net::SocketAddr;
use std::time::Duration;

use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{Capacity, Labels, Name, NodeRecord, Role};
use fabric::{
    CaKey, ClusterId, Credentials, Disk, IdentityError, JoinError, JoinResponse, JoinToken, Joiner, NodeKey, Seams,
    Trust, random_bytes, wire,
};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raft_store::command::{Actor, Ca, Command, Envelope};
use raft_store::policies::protection::{Protection, set_default};
use smartnode_api_types::failure::Class;
use smartnode_settings::cluster_file::{ClusterFile, DataDirError, SavedOptions};
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};

pub use self::local::{lock_data_dir, member_options};
use crate::host::{Host, offered_capacity};
use crate::start::load_trust;

/// The tenant that every cluster starts with.
pub const DEFAULT_TENANT: &str = "default";

/// Delay before the next peer is tried in parallel.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// The operator's settings for a new node.
#[derive(Debug, Clone)]
pub struct MemberOptions {
    /// Unique in the cluster.
    pub name: Name,
    pub advertise: SocketAddr,
    /// Failure domain, or empty.
    pub zone: String,
    pub labels: Labels,
    /// Initial feature level of a new cluster: `FEATURE_LEVEL`, or `MIN_LEVEL` in the simulator.
    pub feature_level: u32,
}

impl MemberOptions {
    pub fn first_node_record(&self, key: &NodeKey, capacity: Capacity, admitted_ms: u64) -> NodeRecord {
        NodeRecord {
            zone: self.zone.clone(),
            labels: self.labels.clone(),
            capacity,
            address: self.advertise.to_string(),
            admitted_ms,
            ..NodeRecord::new((key.id(), key.public_key()), self.name.clone(), Role::Voter)
        }
    }

    /// The initial `cluster` file for a voter with these options.
    pub fn cluster_file(&self, cluster: ClusterId) -> ClusterFile {
        ClusterFile {
            cluster,
            name: self.name.clone(),
            role: Role::Voter,
            zone: self.zone.clone(),
            labels: self.labels.clone(),
            advertise: self.advertise.to_string(),
            bootstrap_command: None,
            has_ledger: false,
            peers: Vec::new(),
            saved: SavedOptions::default(),
            removed: false,
        }
    }
}

/// Why a node did not become a member.
#[derive(Debug, Error)]
pub enum BootstrapError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Dir(#[from] DataDirError),
    /// Keys or certificates cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// No peer admitted this node.
    #[error("failed to join the cluster")]
    Join(#[from] JoinError),
    /// The data directory belongs to another cluster.
    #[error("the data directory belongs to cluster {found}, but the token is for another cluster ({expected})")]
    OtherCluster {
        /// The cluster that the data directory belongs to.
        found: ClusterId,
        /// Identifies the token's cluster: its CA fingerprint or its ID.
        expected: String,
    },
    /// The data directory belongs to a member, but its key is missing.
    #[error("node.key is missing from the data directory")]
    NoKey,
    /// No peer was given.
    #[error("at least one peer address is required")]
    NoPeer,
}

/// Bootstraps a cluster, unless this directory already has one. Returns its ID.
pub fn init_cluster(
    seams: &Seams,
    host: &dyn Host,
    options: &MemberOptions,
    default_copies: u32,
) -> Result<ClusterId, BootstrapError> {
    let disk = &*seams.disk;
    if let Some(file) = ClusterFile::load(disk)? {
        return Ok(file.cluster);
    }
    let now = seams.clock.wall();
    let key = NodeKey::load_or_generate(disk, &*seams.entropy)?;
    let ca = CaKey::generate(&*seams.entropy, now);
    let certificate = ca.issue(&key.public_key(), Role::Voter, now, CERTIFICATE_TTL);
    let credentials = Credentials::new(key.clone(), certificate, ca.cert_der().to_vec())?;
    let cluster = ClusterId(random_bytes(&*seams.entropy));
    let now_ms = now.as_millis() as u64;
    let node = options.first_node_record(&key, offered_capacity(host.total()), now_ms);
    let command = Command::InitCluster {
        cluster_id: cluster,
        feature_level: options.feature_level,
        ca: Ca { cert_der: ca.cert_der().to_vec(), key_pkcs8: ca.key_pkcs8() },
        node: Box::new(node),
        tenant: DEFAULT_TENANT.parse().expect("a valid name"),
    };
    let default = Protection { copies: Some(default_copies), ..Protection::default() };
    let commands = std::iter::once(command).chain((default_copies > 0).then(|| set_default(None, Some(&default))));
    let envelope = |command| Envelope { actor: Actor::system(key.id()), idempotency: None, at_ms: now_ms, command };
    let frames = commands.flat_map(|command| wire::encode(&envelope(command))).collect();
    Trust::new([ca.cert_der().to_vec()])?.save(disk)?;
    credentials.save(disk)?;
    let file = ClusterFile { bootstrap_command: Some(frames), ..options.cluster_file(cluster) };
    file.save(disk)?;
    Ok(cluster)
}

/// Joins the token's cluster through the first peer that admits this node, unless it is already a member. Transient
/// failures are retried until `time_limit`; if that is zero, each peer is tried once.
///
/// A member whose certificate is lost or damaged gets a new one. Its key identifies it, so it keeps its membership,
/// ledger and machines.
///
/// # Errors
/// Returns the last peer's error if none admits this node. The directory is then unchanged, except for a new node key.
pub async fn join_cluster(
    seams: &Seams,
    host: &dyn Host,
    options: &MemberOptions,
    peers: &[SocketAddr],
    token: &JoinToken,
    time_limit: Duration,
) -> Result<ClusterId, BootstrapError> {
    let disk = &*seams.disk;
    let member = ClusterFile::load(disk)?;
    let key = match &member {
        Some(_) => NodeKey::load(disk)?.ok_or(BootstrapError::NoKey)?,
        None => NodeKey::load_or_generate(disk, &*seams.entropy)?,
    };
    if let Some(file) = &member
        && let Some(credentials) = load_credentials(disk, &key)?
    {
        let trust = load_trust(disk, &credentials)?;
        // A systemd unit may rerun the original `join` command at every start, so also accept a token from a CA that
        // has since been rotated out.
        if !trust.has_ca(token.ca) && !credentials.original_cas.contains(&token.ca) {
            return Err(BootstrapError::OtherCluster { found: file.cluster, expected: token.ca.short() });
        }
        return Ok(file.cluster);
    }
    let joiner = Joiner {
        name: options.name.clone(),
        address: options.advertise,
        capacity: offered_capacity(host.total()),
        zone: options.zone.clone(),
        labels: options.labels.clone(),
    };
    let response = join_with_retries(seams, peers, token, &key, &joiner, time_limit).await?;
    save_membership(seams, options, key, response, member)
}

/// Verifies that `peers` are cluster members and saves their addresses, so that a node whose saved addresses are all
/// stale can reconnect.
///
/// # Errors
/// Returns the last peer's error if none is a member of this cluster.
pub async fn refresh_peers(seams: &Seams, peers: &[SocketAddr]) -> Result<(), BootstrapError> {
    let disk = &*seams.disk;
    let (Some(mut file), Some(key), false) = (ClusterFile::load(disk)?, NodeKey::load(disk)?, peers.is_empty()) else {
        return Ok(()); // the start after this reports what is missing
    };
    let Some(credentials) = load_credentials(disk, &key)? else { return Ok(()) };
    let trust = load_trust(disk, &credentials)?;
    let (mut members, mut last_error) = (Vec::new(), BootstrapError::NoPeer);
    for peer in peers {
        match fabric::identify_voter(seams, *peer, &trust, &key).await {
            Ok(node) => members.push((node, peer.to_string())),
            Err(error) => {
                tracing::warn!(%peer, reason = %error, "failed to find a cluster member at this address");
                last_error = error.into();
            }
        }
    }
    if members.is_empty() {
        return Err(last_error);
    }
    file.peers.retain(|(node, _)| members.iter().all(|(other, _)| other != node));
    file.peers.splice(0..0, members);
    Ok(file.save(disk)?)
}

/// Tries all peers, then retries those with transient errors until `time_limit`.
async fn join_with_retries(
    seams: &Seams,
    peers: &[SocketAddr],
    token: &JoinToken,
    key: &NodeKey,
    joiner: &Joiner,
    time_limit: Duration,
) -> Result<JoinResponse, BootstrapError> {
    let (started, mut peers) = (Instant::now(), peers.to_vec());
    loop {
        let (attempt_started, mut retryable) = (Instant::now(), Vec::new());
        let result = try_peers(seams, &peers, token, key, joiner, &mut retryable).await;
        // Give up if another attempt of the same length would exceed the time limit.
        let is_out_of_time = started.elapsed() + RETRY_DELAY + attempt_started.elapsed() > time_limit;
        if result.is_ok() || retryable.is_empty() || is_out_of_time {
            return result;
        }
        tracing::info!("failed to join the cluster; retrying until --timeout expires");
        sleep(RETRY_DELAY).await;
        peers = retryable;
    }
}

/// Sends hedged join requests: starts with the first peer, and adds another whenever one fails or [`HEDGE_DELAY`]
/// passes, since a dead peer is slow to time out. The first successful response wins. Adds peers with transient errors
/// to `retryable`, which is cleared if the cluster rejects this node.
async fn try_peers(
    seams: &Seams,
    peers: &[SocketAddr],
    token: &JoinToken,
    key: &NodeKey,
    joiner: &Joiner,
    retryable: &mut Vec<SocketAddr>,
) -> Result<JoinResponse, BootstrapError> {
    let request = async |peer: SocketAddr| (peer, fabric::request_join(seams, peer, token, key, joiner.clone()).await);
    let (mut remaining, mut pending) = (peers.iter(), FuturesUnordered::new());
    let (mut refused, mut last_error) = (None, BootstrapError::NoPeer);
    loop {
        pending.extend(remaining.next().map(|peer| request(*peer)));
        let time_limit = if remaining.len() > 0 { HEDGE_DELAY } else { Duration::MAX };
        match timeout(time_limit, pending.next()).await {
            Err(_) => {}
            Ok(None) => {
                if refused.is_some() {
                    retryable.clear();
                }
                return Err(refused.unwrap_or(last_error));
            }
            Ok(Some((_, Ok(response)))) => return Ok(response),
            // Start no more requests, but wait for those in flight, which may still succeed.
            Ok(Some((_, Err(error)))) if is_final(&error) => {
                remaining = [].iter();
                refused.get_or_insert(error.into());
            }
            Ok(Some((peer, Err(error)))) => {
                tracing::warn!(%peer, reason = %error, "failed to join through a peer");
                if is_transient(&error) {
                    retryable.push(peer);
                }
                last_error = error.into();
            }
        }
    }
}

/// Whether the peer was unreachable, is starting or has no quorum.
fn is_transient(error: &JoinError) -> bool {
    match error {
        JoinError::Unreachable { .. } | JoinError::NoResponse { .. } => true,
        JoinError::Refused(refusal) => {
            matches!(Class::from_code(&refusal.code), Class::Timeout | Class::Unreachable | Class::Busy)
        }
        _ => false,
    }
}

/// Whether the cluster rejected the request, so that other members would too.
fn is_final(error: &JoinError) -> bool {
    match error {
        JoinError::Refused(_) => !is_transient(error),
        // A worker cannot admit nodes, but the next peer may be a voter.
        JoinError::Untrusted { source: IdentityError::Worker, .. } => false,
        JoinError::Untrusted { .. } | JoinError::ClockSkew { .. } => true,
        _ => false,
    }
}

/// Returns `None` if the certificate is lost or damaged.
fn load_credentials(disk: &dyn Disk, key: &NodeKey) -> Result<Option<Credentials>, IdentityError> {
    match Credentials::load(disk, key.clone()) {
        Ok(loaded) => Ok(loaded),
        Err(error @ IdentityError::Disk { .. }) => Err(error),
        Err(error) => {
            tracing::warn!(%error, "failed to load the node certificate; requesting a new one");
            Ok(None)
        }
    }
}

fn save_membership(
    seams: &Seams,
    options: &MemberOptions,
    key: NodeKey,
    response: JoinResponse,
    member: Option<ClusterFile>,
) -> Result<ClusterId, BootstrapError> {
    let disk = &*seams.disk;
    if let Some(file) = member.as_ref().filter(|file| file.cluster != response.cluster) {
        return Err(BootstrapError::OtherCluster { found: file.cluster, expected: response.cluster.to_string() });
    }
    let credentials = Credentials::new(key, response.certificate, response.ca)?;
    let mut trust = Trust::new(response.cas)?;
    // If an existing member is only replacing its certificate, keep the node revocations (tombstones) that it has
    // stored.
    if let Some(stored) = Trust::load(disk).ok().flatten() {
        let valid: Vec<_> =
            stored.tombstones().values().filter(|tombstone| trust.has_ca(tombstone.ca)).cloned().collect();
        trust.merge_tombstones(valid)?;
    }
    trust.save(disk)?;
    credentials.save(disk)?;
    if member.is_some() {
        return Ok(response.cluster);
    }
    let file = ClusterFile {
        name: response.name,
        role: credentials.role(),
        peers: response.peers.into_iter().map(|(node, address)| (node, address.to_string())).collect(),
        ..options.cluster_file(response.cluster)
    };
    file.save(disk)?;
    Ok(file.cluster)
}

#[cfg(test)]
mod tests {
    use fabric::{Code, Refusal};

    use super::*;

    #[test]
    fn only_transient_join_errors_are_retried() {
        let peer = SocketAddr::from(([192, 0, 2, 1], 7420));
        let refused = |code: Code| JoinError::Refused(Refusal::new(code, "no"));
        let classify = |error: JoinError| (is_transient(&error), is_final(&error));
        for error in [
            JoinError::Unreachable { peer, cause: "no answer".into() },
            JoinError::NoResponse { peer, after: HEDGE_DELAY },
            refused(Code::NotReady),
            refused(Code::NoLeader),
            refused(Code::NoQuorum),
            refused(Code::Timeout),
        ] {
            let message = error.to_string();
            assert_eq!(classify(error), (true, false), "{message}");
        }
        for error in [
            refused(Code::TokenWrong),
            refused(Code::TokenExpired),
            refused(Code::TokenUsedUp),
            refused(Code::Exists),
            JoinError::ClockSkew { skew: HEDGE_DELAY, ahead: true },
            JoinError::Untrusted { peer, source: IdentityError::Untrusted },
        ] {
            let message = error.to_string();
            assert_eq!(classify(error), (false, true), "{message}");
        }
        let worker = JoinError::Untrusted { peer, source: IdentityError::Worker };
        assert_eq!(
            [JoinError::NotSmartnode { peer }, worker].map(classify),
            [(false, false); 2],
            "another peer may do"
        );
    }
}
