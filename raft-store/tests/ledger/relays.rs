//! Nodes that cannot reach the leader relay their requests through other nodes.

use std::time::Duration;

use crate::common::{Cluster, create_tenant, eventually, id_of, machine_commands, machine_id, place};
use fabric::Code;
use raft_store::command::{Actor, Command};
use raft_store::ledger::{LedgerError, LedgerRole};
use tokio::time::Instant;

#[tokio::test]
async fn follower_cut_off_from_the_leader_writes_through_a_relay() {
    let cluster = Cluster::with_worker().await;
    let leader = cluster.leader().await;
    let cut_off = (leader + 1) % 3;
    cluster.net.cut_direction(cluster.hosts[leader].id, cluster.hosts[cut_off].id);
    cluster.write_all(cut_off, (0..5).map(create_tenant)).await;
    // The leader was not deposed, and every write was applied once.
    assert_eq!(cluster.ledger(leader).status().role, LedgerRole::Leader);
    cluster.ledger(leader).linearizable().await.unwrap();
    assert_eq!(cluster.read(leader, |state| state.tenants.len()), 6);
    let created = |state: &raft_store::state::State| state.audit.iter().filter(|e| e.verb == "create-tenant").count();
    assert_eq!(cluster.read(leader, created), 5);
    // Also works with the link to the leader cut in both directions.
    cluster.net.cut_direction(cluster.hosts[cut_off].id, cluster.hosts[leader].id);
    cluster.write(cut_off, create_tenant(5)).await.unwrap();
    cluster.net.heal();
    cluster.ledger(cut_off).linearizable().await.unwrap();
    assert_eq!(cluster.read(cut_off, |state| state.tenants.len()), 7);
}

/// Maximum difference between two clock readings taken at the same point in a test.
const TOLERANCE: Duration = Duration::from_millis(50);

/// Kind of the request that renews a lease through another member.
const RELAY_RENEW: fabric::RpcKind = 112;

#[tokio::test]
async fn relayed_lease_counts_from_the_first_request() {
    let cluster = Cluster::with_worker().await;
    let leader = cluster.leader().await;
    let cut_off = (leader + 1) % 3;
    let renew = async |host: usize| {
        // Retry, because a node that knows no leader may pick the unreachable leader as its relay.
        for _ in 0..6 {
            let started = Instant::now();
            if let Ok(renewal) = cluster.ledger(host).renew_lease().await {
                return (renewal, started.elapsed());
            }
        }
        panic!("host {host} gets no lease");
    };
    let term = renew(leader).await.0.grant.term;
    for host in [cut_off, 3] {
        let (one, other) = (cluster.hosts[leader].id, cluster.hosts[host].id);
        cluster.net.cut_direction(one, other);
        let (first, took) = renew(host).await;
        let (second, _) = renew(host).await;
        assert_eq!(first.grant.term, term, "the same leader grants it");
        // The lease counts from the first, direct attempt, so the relay delay shortens it.
        assert!(took > TOLERANCE && second.sent - first.sent + TOLERANCE > took, "{first:?} {second:?} {took:?}");
        // Also works with the link to the leader cut in both directions.
        cluster.net.cut_direction(other, one);
        assert_eq!(renew(host).await.0.grant.term, term);
        cluster.net.heal();
    }
    assert_eq!(cluster.ledger(leader).status().role, LedgerRole::Leader);
    // The worker is never used as a relay. It has no Raft contact with the leader, and the leader would reject what
    // it relays.
    assert!(!cluster.net.called.lock().contains(&(id_of(4), RELAY_RENEW)));
}

#[tokio::test]
async fn relayed_worker_writes_only_its_own_records() {
    let cluster = Cluster::with_worker().await;
    let leader = cluster.leader().await;
    cluster.write_all(leader, machine_commands(1, false)).await;
    cluster.write(leader, place(machine_id(1), 0, id_of(4))).await.unwrap();
    eventually("the worker knows its machine", || (cluster.ledger(3).local_view().machines.len() == 1).then_some(()))
        .await;
    cluster.net.cut_direction(cluster.hosts[leader].id, id_of(4));
    cluster.write(3, Command::Confirm { machine: machine_id(1), epoch: 1 }).await.unwrap();
    // The relayed request is denied, but the unanswered direct one could still apply after a promotion.
    let error = cluster.write(3, create_tenant(1)).await.unwrap_err();
    assert!(matches!(error, LedgerError::Timeout { .. }), "{error}");

    cluster.net.unreachable.lock().insert((id_of(4), cluster.hosts[leader].id));
    let denied = |error: &LedgerError| matches!(error, LedgerError::Refused(refusal) if refusal.code == Code::Denied);
    let error = cluster.write(3, create_tenant(1)).await.unwrap_err();
    assert!(denied(&error), "{error}");
    // No node can pretend to be another one, whichever member relays its request.
    let error = cluster.ledger(3).write(Actor::system(id_of(1)), None, create_tenant(1)).await.unwrap_err();
    assert!(denied(&error), "{error}");
}
