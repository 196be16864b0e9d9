//! Looks for copies of this node while it runs: answers questions about lives, and asks peers from time to time how
//! they see this node.

use std::time::Duration;

use fabric::events::Happening;
use fabric::ids::NodeId;
use fabric::rpc::{CallError, Peer, Refusal, Router};
use fabric::transport::Transport;
use fabric::wire;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{ANSWER, LEAVE, LIFE, Life, Lives, Occupant, PEERS_MAX, SIGHT, SightV1, SignedLifeV1};
use crate::asks;
use crate::cluster::Cluster;
use crate::starting::{Starting, started};

/// Peers that are asked in a regular look.
const PEERS: usize = 3;
/// Time of the first look after a start. A copy that started in the same moment takes part by then.
const FIRST: Duration = Duration::from_secs(1);
/// Time between two looks.
const LOOK: Duration = Duration::from_secs(15);
/// The same while peers do not reach this node, and once after something was wrong.
const LOOK_AGAIN: Duration = Duration::from_secs(3);
/// Pause after each look, whatever happens.
const REST: Duration = Duration::from_millis(250);
/// After so many looks in a row without a peer that reaches this node, it counts as out of reach.
const MISSES: u32 = 3;

impl Lives {
    /// Answers other lives and peers from now on.
    pub fn answer(&self, transport: &Transport, starting: &Starting<Cluster>) {
        let mut router = Router::default();
        let (lives, me) = (self.clone(), transport.id());
        router.on(LIFE, move |peer, body| std::future::ready(lives.tell(peer.id == me, &body)));
        let here = starting.clone();
        router.on(SIGHT, move |peer, body| look_for(here.clone(), peer, body));
        let lives = self.clone();
        router.on(LEAVE, move |peer, body| std::future::ready(lives.keep(peer.id, &body)));
        transport.answer_apart(router);
    }
}

/// Serves [`SIGHT`]: asks which life answers at the address that this node knows for the peer.
async fn look_for(starting: Starting<Cluster>, peer: Peer, question: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let cluster = started(&starting)?;
    let asking: Life = asks::read(&question)?;
    let known = cluster.membership.members().borrow().get(&peer.id).map_or(0, |member| member.incarnation);
    let (left, other) = cluster.lives.visit(peer.id, &asking);
    let mut sight = SightV1 { asked: false, answer: left, incarnation: known, other };
    if let Some(at) = cluster.transport.answers_at(peer.id).filter(|_| sight.answer.is_none()) {
        let answer = cluster.transport.ask_at(peer.id, at, LIFE, &question, ANSWER).await;
        sight.asked = !matches!(answer, Err(CallError::Refused(_)));
        sight.answer = answer.ok().and_then(|answer| wire::decode::<SignedLifeV1>(&answer).ok());
    }
    if let Some(other) = sight.answer.as_ref().map(|answer| answer.life).filter(|life| !life.is(&asking)) {
        tell_of(&cluster, peer.id, &asking, &other);
    }
    Ok(wire::encode(&sight))
}

/// Reports once that two daemons have the same key.
fn tell_of(cluster: &Cluster, node: NodeId, one: &Life, other: &Life) {
    if !cluster.lives.is_news(node) {
        return;
    }
    let (stays, goes) = if one.outlasts(other) { (one, other) } else { (other, one) };
    let message = format!(
        "node {} runs at {}, and a copy of it was started at {}: the copy stops",
        node.short(),
        stays.address,
        goes.address
    );
    tracing::warn!(node = %node.short(), at = %stays.address, copy = %goes.address, "a copy of a node was started");
    let data = vec![("address".into(), stays.address.to_string()), ("copy".into(), goes.address.to_string())];
    cluster.events.record(Happening { kind: "node-cloned", subject: node.to_string(), message, data });
}

/// How peers see this node.
#[derive(Debug, Default, PartialEq, Eq)]
struct PeersView {
    other: Option<Life>,
    /// Whether a peer reached this node; none when no peer could tell.
    reached: Option<bool>,
    /// The latest incarnation by which a peer knows it.
    incarnation: u64,
}

fn sum_up(answers: &[(Occupant, u64)]) -> PeersView {
    let mut look = PeersView::default();
    for (found, incarnation) in answers {
        look.incarnation = look.incarnation.max(*incarnation);
        match found {
            Occupant::Unknown => {}
            Occupant::Nobody => look.reached = look.reached.or(Some(false)),
            Occupant::Itself => look.reached = Some(true),
            Occupant::Other(life) => look.other = Some(*life),
        }
    }
    look
}

/// Asks peers from time to time how they see this node, until it stops or gives way to another life.
pub async fn watch(cluster: Cluster) {
    let lives = cluster.lives.clone();
    let (mut revivals, mut moves) = (cluster.membership.revivals(), cluster.advertise.changes());
    let (mut next, mut turn, mut misses) = (FIRST, 0_usize, 0);
    loop {
        let most = tokio::select! {
            biased;
            () = cluster.shutdown.cancelled() => return,
            // This life must send nothing more in the node's name.
            _ = lives.replaced() => return cluster.transport.close().await,
            changed = revivals.changed() => if changed.is_err() { return } else { PEERS_MAX },
            changed = moves.changed() => if changed.is_err() { return } else { PEERS },
            () = sleep(next) => if turn == 0 { PEERS_MAX } else { PEERS },
        };
        let mut members: Vec<_> = cluster.membership.active().into_iter().collect();
        // These questions take no relay, so peers behind NAT would not get them.
        let supplements = cluster.gossip.supplements();
        let is_reached = |node| supplements.host(node).is_none_or(|host| host.hidden.is_none());
        if members.iter().any(|(node, _)| *node != cluster.me && is_reached(*node)) {
            members.retain(|(node, _)| is_reached(*node));
        }
        // When something is wrong, the look begins at the first peer: lives that hide each other have to ask the same
        // ones.
        let first = if most == PEERS_MAX { 0 } else { turn % members.len().max(1) };
        let asked = members.iter().cycle().skip(first).take(most.min(members.len()));
        let answers = join_all(asked.map(|member| lives.ask_peer(&cluster.transport, *member))).await;
        turn = turn.wrapping_add(most);
        let look = sum_up(&answers);
        if let Some(other) = look.other {
            lives.meet(&other);
            // By this question, the other life learns of this one, and decides, too.
            lives.ask(&cluster.transport, other.address).await;
            if lives.heir().is_some() {
                continue;
            }
        }
        cluster.membership.outbid(look.incarnation).await;
        misses = match look.reached {
            _ if cluster.advertise.hidden().is_some() => 0,
            Some(false) => misses + 1,
            Some(true) => 0,
            None => misses,
        };
        if cluster.advertise.set_reached(misses < MISSES) {
            tell_of_reach(&cluster, misses == 0);
        }
        next = if misses == 0 && most != PEERS_MAX { LOOK } else { LOOK_AGAIN };
        sleep(REST).await;
    }
}

fn tell_of_reach(cluster: &Cluster, reached: bool) {
    let address = cluster.advertise.now();
    if reached {
        tracing::info!(%address, "other nodes can open connections to this one again");
    } else {
        tracing::warn!(
            %address,
            "no other node can open a connection to this one: is its UDP port open, and the address right (--advertise)?"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_peer_that_reaches_this_node_is_enough() {
        let other = Life { boot: 1, uptime_ns: 1, address: ([10, 0, 0, 1], 7420).into(), takes_part: true };
        assert_eq!(sum_up(&[]), PeersView::default());
        let answers = [(Occupant::Nobody, 3), (Occupant::Itself, 9), (Occupant::Nobody, 4), (Occupant::Unknown, 0)];
        assert_eq!(sum_up(&answers), PeersView { other: None, reached: Some(true), incarnation: 9 });
        let answers = [(Occupant::Nobody, 3), (Occupant::Other(other), 8)];
        assert_eq!(sum_up(&answers), PeersView { other: Some(other), reached: Some(false), incarnation: 8 });
    }
}
