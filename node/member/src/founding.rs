//! Becoming a member: `init` founds a cluster, `join` enters one. Both may be repeated after a crash at any step.
//!
//! The key is written first, and stays. The file `cluster` is written last, and is the commit point. A founder also
//! keeps its first ledger command there until the ledger has it.

use std::net::SocketAddr;
use std::time::Duration;

use fabric::identity::{CaKey, Credentials, IdentityError, NodeKey, Trust};
use fabric::ids::ClusterId;
use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{Capacity, Labels, Name, NodeRecord, Role};
use fabric::seams::{Disk, Seams, draw};
use fabric::token::JoinToken;
use fabric::transport::join::{self, JoinAnswer, JoinError, Joiner};
use fabric::wire;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raft_store::command::{Actor, Ca, Command, Envelope};
use smartnode_api::failure::Class;
use smartnode_settings::dir::{ClusterFile, DirError, Told};
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};

use crate::host::{Host, offered};
use crate::start::trusted;

/// The tenant that every cluster begins with.
pub const DEFAULT_TENANT: &str = "default";

/// How long a peer may take to admit this node before the next one is asked, too.
const NEXT_PEER: Duration = Duration::from_secs(1);
/// Pause before peers are asked again.
const REST: Duration = Duration::from_secs(3);

/// Settings of a node by its operator.
#[derive(Debug, Clone)]
pub struct Own {
    /// Its name, unique in the cluster.
    pub name: Name,
    /// Where peers reach it.
    pub advertise: SocketAddr,
    /// Failure domain, or empty.
    pub zone: String,
    /// Labels.
    pub labels: Labels,
    /// Feature level at which a cluster is founded: [`FEATURE_LEVEL`], or less in the simulator.
    pub feature_level: u32,
}

impl Own {
    /// The record of the first node of a cluster.
    pub fn record(&self, key: &NodeKey, capacity: Capacity, admitted_ms: u64) -> NodeRecord {
        NodeRecord {
            zone: self.zone.clone(),
            labels: self.labels.clone(),
            capacity,
            address: self.advertise.to_string(),
            admitted_ms,
            ..NodeRecord::new((key.id(), key.public_key()), self.name.clone(), Role::Voter)
        }
    }

    /// The file `cluster` of the first node of a cluster.
    pub fn file(&self, cluster: ClusterId) -> ClusterFile {
        ClusterFile {
            cluster,
            name: self.name.clone(),
            role: Role::Voter,
            zone: self.zone.clone(),
            labels: self.labels.clone(),
            advertise: self.advertise.to_string(),
            founding: None,
            begun: false,
            peers: Vec::new(),
            told: Told::default(),
            removed: false,
        }
    }
}

/// Why a node did not become a member.
#[derive(Debug, Error)]
pub enum FoundingError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// Keys or certificates cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// No peer admitted this node.
    #[error("no peer admitted this node")]
    Join(#[from] JoinError),
    /// The directory is another cluster's.
    #[error("this data directory belongs to another cluster ({found}); the token is of {asked}")]
    OtherCluster {
        /// Cluster of the directory.
        found: ClusterId,
        /// CA of the token.
        asked: String,
    },
    /// The directory is a member's, but its key is lost.
    #[error("node.key is missing in the data directory of a member")]
    NoKey,
    /// No peer was named.
    #[error("name at least one peer to join")]
    NoPeer,
}

/// Founds a cluster, unless this directory has one already. Returns its id.
///
/// # Errors
/// When the disk fails.
pub fn init(seams: &Seams, host: &dyn Host, own: &Own) -> Result<ClusterId, FoundingError> {
    let disk = &*seams.disk;
    if let Some(file) = ClusterFile::load(disk)? {
        return Ok(file.cluster);
    }
    let now = seams.clock.wall();
    let key = NodeKey::load_or_generate(disk, &*seams.entropy)?;
    let ca = CaKey::generate(&*seams.entropy, now);
    let certificate = ca.issue(&key.public_key(), Role::Voter, now, CERTIFICATE_TTL);
    let credentials = Credentials::new(key.clone(), certificate, ca.cert_der().to_vec())?;
    let cluster = ClusterId(draw(&*seams.entropy));
    let now_ms = now.as_millis() as u64;
    let node = own.record(&key, offered(host.total()), now_ms);
    let command = Command::InitCluster {
        cluster_id: cluster,
        feature_level: own.feature_level,
        ca: Ca { cert_der: ca.cert_der().to_vec(), key_pkcs8: ca.key_pkcs8() },
        node: Box::new(node),
        tenant: DEFAULT_TENANT.parse().expect("a valid name"),
    };
    let founding = Envelope { actor: Actor::fabric(key.id()), idempotency: None, at_ms: now_ms, command };
    Trust::new([ca.cert_der().to_vec()])?.save(disk)?;
    credentials.save(disk)?;
    let file = ClusterFile { founding: Some(wire::encode(&founding)), ..own.file(cluster) };
    file.save(disk)?;
    Ok(cluster)
}

/// Joins the cluster of the token through the first peer that admits this node, unless this directory is a member
/// already. Peers that may admit it later are asked again until `patience` is over. If that is zero, each peer is asked
/// once.
///
/// A member whose certificate is lost or damaged gets a new one. Its key identifies it, so it keeps its membership, its
/// ledger and its machines.
///
/// # Errors
/// The last peer's error, when none admitted this node. The directory is unchanged then, except for a new node key.
pub async fn join(
    seams: &Seams,
    host: &dyn Host,
    own: &Own,
    peers: &[SocketAddr],
    token: &JoinToken,
    patience: Duration,
) -> Result<ClusterId, FoundingError> {
    let disk = &*seams.disk;
    let member = ClusterFile::load(disk)?;
    let key = match &member {
        Some(_) => NodeKey::load(disk)?.ok_or(FoundingError::NoKey)?,
        None => NodeKey::load_or_generate(disk, &*seams.entropy)?,
    };
    if let Some(file) = &member
        && let Some(credentials) = certified(disk, &key)?
    {
        let trust = trusted(disk, &credentials)?;
        // A service unit may repeat the original `join` command at every start.
        if !trust.has_ca(token.ca) && !credentials.original_cas.contains(&token.ca) {
            return Err(FoundingError::OtherCluster { found: file.cluster, asked: token.ca.short() });
        }
        return Ok(file.cluster);
    }
    let joiner = Joiner {
        name: own.name.clone(),
        address: own.advertise,
        capacity: offered(host.total()),
        zone: own.zone.clone(),
        labels: own.labels.clone(),
    };
    let answer = ask_patiently(seams, peers, token, &key, &joiner, patience).await?;
    enter(seams, own, key, answer, member)
}

/// Records where members listen now, for a node that knows only addresses which are out of date.
///
/// # Errors
/// The last peer's error, when none is a member of its cluster.
pub async fn meet(seams: &Seams, peers: &[SocketAddr]) -> Result<(), FoundingError> {
    let disk = &*seams.disk;
    let (Some(mut file), Some(key), false) = (ClusterFile::load(disk)?, NodeKey::load(disk)?, peers.is_empty()) else {
        return Ok(()); // the start after this reports what is missing
    };
    let Some(credentials) = certified(disk, &key)? else { return Ok(()) };
    let trust = trusted(disk, &credentials)?;
    let (mut met, mut last) = (Vec::new(), FoundingError::NoPeer);
    for peer in peers {
        match join::who(seams, *peer, &trust, &key).await {
            Ok(node) => met.push((node, peer.to_string())),
            Err(error) => {
                tracing::warn!(%peer, reason = %error, "no member was met there");
                last = error.into();
            }
        }
    }
    if met.is_empty() {
        return Err(last);
    }
    file.peers.retain(|(node, _)| met.iter().all(|(other, _)| other != node));
    file.peers.splice(0..0, met);
    Ok(file.save(disk)?)
}

/// Asks all peers, and then those again whose problem may pass, until `patience` is over.
async fn ask_patiently(
    seams: &Seams,
    peers: &[SocketAddr],
    token: &JoinToken,
    key: &NodeKey,
    joiner: &Joiner,
    patience: Duration,
) -> Result<JoinAnswer, FoundingError> {
    let (begun, mut peers) = (Instant::now(), peers.to_vec());
    loop {
        let (round, mut later) = (Instant::now(), Vec::new());
        let asked = ask_all(seams, &peers, token, key, joiner, &mut later).await;
        // The next round may take as long as this one.
        let is_late = begun.elapsed() + REST + round.elapsed() > patience;
        if asked.is_ok() || later.is_empty() || is_late {
            return asked;
        }
        tracing::info!("no peer has admitted this node yet: they are asked again until --timeout is over");
        sleep(REST).await;
        peers = later;
    }
}

/// Asks the first peer, and one more whenever one has failed or [`NEXT_PEER`] has passed, since it takes long to notice
/// that a peer is gone. An admission is the same through any peer, so the first answer counts. Puts peers into `later`
/// that may admit this node later; none once the cluster has refused it.
async fn ask_all(
    seams: &Seams,
    peers: &[SocketAddr],
    token: &JoinToken,
    key: &NodeKey,
    joiner: &Joiner,
    later: &mut Vec<SocketAddr>,
) -> Result<JoinAnswer, FoundingError> {
    let ask = async |peer: SocketAddr| (peer, join::ask(seams, peer, token, key, joiner.clone()).await);
    let (mut left, mut asked) = (peers.iter(), FuturesUnordered::new());
    let (mut refused, mut last) = (None, FoundingError::NoPeer);
    loop {
        asked.extend(left.next().map(|peer| ask(*peer)));
        let patience = if left.len() > 0 { NEXT_PEER } else { Duration::MAX };
        match timeout(patience, asked.next()).await {
            Err(_) => {}
            Ok(None) => {
                if refused.is_some() {
                    later.clear();
                }
                return Err(refused.unwrap_or(last));
            }
            Ok(Some((_, Ok(answer)))) => return Ok(answer),
            // No further peer needs to be asked, but one that was asked before may still admit this node.
            Ok(Some((_, Err(error)))) if is_final(&error) => {
                left = [].iter();
                refused.get_or_insert(error.into());
            }
            Ok(Some((peer, Err(error)))) => {
                tracing::warn!(%peer, reason = %error, "this peer did not admit us");
                if may_pass(&error) {
                    later.push(peer);
                }
                last = error.into();
            }
        }
    }
}

/// Whether a peer may admit this node later: it was not reached, starts, or has no majority now.
fn may_pass(error: &JoinError) -> bool {
    match error {
        JoinError::Unreachable { .. } | JoinError::NoAnswer { .. } => true,
        JoinError::Refused(refusal) => {
            matches!(Class::of_code(&refusal.code), Class::Timeout | Class::Unreachable | Class::Busy)
        }
        _ => false,
    }
}

/// Whether the cluster has heard the request and said no: other members would say the same.
fn is_final(error: &JoinError) -> bool {
    match error {
        JoinError::Refused(_) => !may_pass(error),
        // The next peer may be a voter.
        JoinError::Untrusted { source: IdentityError::Worker, .. } => false,
        JoinError::Untrusted { .. } | JoinError::Clock { .. } => true,
        _ => false,
    }
}

/// The certificate of a member; none when it is lost.
fn certified(disk: &dyn Disk, key: &NodeKey) -> Result<Option<Credentials>, IdentityError> {
    match Credentials::load(disk, key.clone()) {
        Ok(loaded) => Ok(loaded),
        Err(error @ IdentityError::Disk { .. }) => Err(error),
        Err(error) => {
            tracing::warn!(%error, "this member's certificate cannot be used: it asks for another");
            Ok(None)
        }
    }
}

fn enter(
    seams: &Seams,
    own: &Own,
    key: NodeKey,
    answer: JoinAnswer,
    member: Option<ClusterFile>,
) -> Result<ClusterId, FoundingError> {
    let disk = &*seams.disk;
    if let Some(file) = member.as_ref().filter(|file| file.cluster != answer.cluster) {
        return Err(FoundingError::OtherCluster { found: file.cluster, asked: answer.cluster.to_string() });
    }
    let credentials = Credentials::new(key, answer.certificate, answer.ca)?;
    let mut trust = Trust::new(answer.cas)?;
    // A member that gets a new certificate still knows which nodes were removed.
    if let Some(known) = Trust::load(disk).ok().flatten() {
        let valid: Vec<_> = known.tombstones().values().filter(|stone| trust.has_ca(stone.ca)).cloned().collect();
        trust.merge(valid)?;
    }
    trust.save(disk)?;
    credentials.save(disk)?;
    if member.is_some() {
        return Ok(answer.cluster);
    }
    let file = ClusterFile {
        name: answer.name,
        role: credentials.role(),
        peers: answer.peers.into_iter().map(|(node, address)| (node, address.to_string())).collect(),
        ..own.file(answer.cluster)
    };
    file.save(disk)?;
    Ok(file.cluster)
}

#[cfg(test)]
mod tests {
    use fabric::rpc::Refusal;
    use raft_store::codes;

    use super::*;

    #[test]
    fn only_what_may_pass_is_asked_again() {
        let peer = SocketAddr::from(([192, 0, 2, 1], 7420));
        let refused = |code: &str| JoinError::Refused(Refusal::new(code, "no"));
        let judged = |error: JoinError| (may_pass(&error), is_final(&error));
        for error in [
            JoinError::Unreachable { peer, cause: "no answer".into() },
            JoinError::NoAnswer { peer, after: NEXT_PEER },
            refused("not-ready"),
            refused("no-leader"),
            refused("no-quorum"),
            refused("timeout"),
        ] {
            let words = error.to_string();
            assert_eq!(judged(error), (true, false), "{words}");
        }
        for error in [
            refused(codes::TOKEN_WRONG),
            refused(codes::TOKEN_EXPIRED),
            refused(codes::TOKEN_USED_UP),
            refused(codes::EXISTS),
            JoinError::Clock { skew: NEXT_PEER, ahead: true },
            JoinError::Untrusted { peer, source: IdentityError::Untrusted },
        ] {
            let words = error.to_string();
            assert_eq!(judged(error), (false, true), "{words}");
        }
        let worker = JoinError::Untrusted { peer, source: IdentityError::Worker };
        assert_eq!([JoinError::NotSmartnode { peer }, worker].map(judged), [(false, false); 2], "another peer may do");
    }
}
