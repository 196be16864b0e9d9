//! Recovery from permanent quorum loss, and restore from a state backup.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::Role;
use fabric::{CaKey, Clock, HostUdp, KernelClock, KernelEntropy, Seams};
use raft_store::command::{Actor, Ca, Command};
use raft_store::ledger::{LedgerRole, restore};

use crate::common::disk::MemoryDisk;
use crate::common::{Cluster, Host, create_tenant, eventually, id_of, init_command, name, node_record, poll_pause};

/// A cluster whose CA can sign certificates.
async fn bootstrap(count: u8) -> Cluster {
    let cluster = Cluster::new(count).await;
    let ca = CaKey::generate(&KernelEntropy, KernelClock.wall());
    let Command::InitCluster { cluster_id, feature_level, node, tenant, .. } = init_command(1) else {
        panic!("it makes a cluster")
    };
    let ca = Ca { cert_der: ca.cert_der().to_vec(), key_pkcs8: ca.key_pkcs8() };
    let first = cluster.ledger(0);
    let init = Command::InitCluster { cluster_id, feature_level, ca, node, tenant };
    first.init(Actor::system(first.node()), init).await.unwrap();
    for number in 2..=count {
        cluster.admit(number, Role::Voter).await;
    }
    cluster
}

/// Tries recovery on each survivor until one succeeds, and returns its host index. Attempts fail while any node still
/// has recent leader contact.
async fn recover_on_any(cluster: &Cluster, survivors: &[usize], dead: &BTreeSet<fabric::NodeId>) -> usize {
    let deadline = tokio::time::Instant::now() + fabric::testing::deadline();
    loop {
        for at in survivors {
            let ledger = cluster.ledger(*at);
            match ledger.recover(Actor::system(ledger.node()), dead.clone()).await {
                Ok(recovery) => {
                    assert_eq!(recovery.epoch, 2);
                    return *at;
                }
                Err(error) => assert!(tokio::time::Instant::now() < deadline, "{error}"),
            }
        }
        poll_pause().await;
    }
}

#[tokio::test]
async fn survivor_recovers_and_revoked_voters_are_ignored() {
    let mut cluster = bootstrap(4).await;
    cluster.wait_for_voters(3).await;
    for number in 0..20 {
        cluster.write(number % 4, create_tenant(number)).await.unwrap();
    }
    eventually("all nodes have caught up", || {
        let caught_up = |at: &usize| {
            cluster.ledger(*at).status().role != LedgerRole::Spare
                && cluster.read(*at, |state| state.tenants.len()) == 21
        };
        (0..4).all(|at| caught_up(&at)).then_some(())
    })
    .await;
    let voters = cluster.ledger(0).status().voters;
    let lost: Vec<usize> = (0..4).filter(|at| voters.contains(&cluster.hosts[*at].id)).take(2).collect();
    let survivors: Vec<usize> = (0..4).filter(|at| !lost.contains(at)).collect();
    // Node 9 stands for a node that joined after the survivors' replicas were last written.
    let dead: BTreeSet<_> = lost.iter().map(|at| cluster.hosts[*at].id).chain([id_of(9)]).collect();

    let early = cluster.ledger(survivors[0]).plan_recovery(dead.clone()).await.unwrap_err();
    assert!(early.to_string().contains("still responding"), "{early}");
    for at in &lost {
        cluster.kill(*at).await;
    }
    let survivor = recover_on_any(&cluster, &survivors, &dead).await;
    cluster.write(survivor, create_tenant(100)).await.unwrap();
    eventually("the other one follows", || {
        let recovered = |at: &usize| {
            let status = cluster.ledger(*at).status();
            (status.epoch, cluster.read(*at, |state| state.tenants.len())) == (2, 22)
        };
        survivors.iter().all(recovered).then_some(())
    })
    .await;

    // Restart the two removed voters, a majority of the old configuration. They can still connect, because this
    // test does not check certificates.
    for at in &lost {
        cluster.start(*at).await.unwrap();
    }
    eventually("both have heard that their time is over", || {
        let superseded = |at: &usize| {
            let status = cluster.ledger(*at).status();
            status.term >= 1_000_000_000 && status.role != LedgerRole::Leader
        };
        lost.iter().all(superseded).then_some(())
    })
    .await;
    for number in 200..220 {
        cluster.write(survivors[number % 2], create_tenant(number)).await.unwrap();
    }
    let (epoch, members) = cluster.read(survivor, |state| (state.settings.epoch, state.nodes.len()));
    assert_eq!((epoch, members), (2, 2));
    assert!(cluster.read(survivor, |state| dead.iter().all(|node| state.tombstones.contains_key(node))));
    // A second recovery is refused, because the nodes declared dead are responding again.
    let again = cluster.ledger(survivors[1]).plan_recovery(dead).await.unwrap_err();
    assert!(again.to_string().contains("still responding"), "{again}");
}

#[tokio::test]
async fn new_node_starts_from_a_restored_backup() {
    let mut cluster = bootstrap(1).await;
    cluster.write_all(0, (0..5).map(create_tenant)).await;
    let (state, term) = (cluster.read(0, Clone::clone), cluster.ledger(0).status().term);
    cluster.kill(0).await;

    let disk = MemoryDisk::new(9);
    let seams = Seams {
        clock: Arc::new(KernelClock),
        entropy: Arc::new(KernelEntropy),
        disk: Arc::new(disk.clone()),
        udp: Arc::new(HostUdp),
    };
    // The host has a new key, and the name of the node that it replaces.
    let first_node = fabric::model::NodeRecord { name: name("n1"), ..node_record(9, Role::Voter) };
    for _ in 0..2 {
        // Restore twice, to check that a restore replaces the files of an earlier attempt.
        let tombstones = restore(&seams, state.clone(), term, &first_node).await.unwrap();
        assert_eq!(tombstones.iter().map(|tombstone| tombstone.node).collect::<Vec<_>>(), [id_of(1)]);
    }
    cluster.hosts.push(Host {
        id: id_of(9),
        disk,
        ledger: None,
        role: Role::Voter,
        seed: 9,
        clock_lag: Duration::ZERO,
    });
    cluster.start(1).await.unwrap();
    cluster.write(1, create_tenant(5)).await.unwrap();
    let (epoch, nodes, tenants) =
        cluster.read(1, |state| (state.settings.epoch, state.nodes.keys().copied().collect(), state.tenants.len()));
    let nodes: Vec<fabric::NodeId> = nodes;
    assert_eq!((epoch, nodes, tenants), (2, vec![id_of(9)], 7));
    assert_eq!(cluster.read(1, |state| state.node_by_name(&name("n1")).map(|node| node.id)), Some(id_of(9)));
    // The node finds its ledger after a restart.
    cluster.kill(1).await;
    cluster.start(1).await.unwrap();
    cluster.write(1, create_tenant(6)).await.unwrap();
}
