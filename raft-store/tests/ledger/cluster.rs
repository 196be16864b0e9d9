//! Three- and five-node ledgers under node loss, partitions and restarts.

use crate::common::{Cluster, create_tenant, eventually};
use raft_store::command::Actor;

#[tokio::test]
async fn single_node_cluster_survives_a_restart() {
    let mut cluster = Cluster::new(1).await;
    cluster.init().await;
    cluster.write_all(0, (0..20).map(create_tenant)).await;
    cluster.kill(0).await;
    cluster.start(0).await.unwrap();
    cluster.ledger(0).linearizable().await.unwrap();
    assert_eq!(cluster.read(0, |state| state.tenants.len()), 21);
    // Repeating `init` does no harm.
    cluster.init().await;
}

#[tokio::test]
async fn concurrent_writes_share_syncs_and_survive_their_leader() {
    let mut cluster = Cluster::bootstrap(3, 3).await;
    let leader = cluster.leader().await;
    let before = cluster.ledger(leader).disk_sync_count();
    // Each wave is large enough for the leader to pace its appends.
    for wave in 0..5 {
        let writes = (0..30).map(|number| cluster.write(leader, create_tenant(30 * wave + number)));
        futures_util::future::try_join_all(writes).await.unwrap();
    }
    let syncs = cluster.ledger(leader).disk_sync_count() - before;
    assert!(syncs < 50, "{syncs} syncs for 150 writes");
    cluster.kill(leader).await;
    for at in (0..3).filter(|at| *at != leader) {
        let has_all = || (cluster.read(at, |state| state.tenants.len()) == 151).then_some(());
        eventually("a survivor has every write", has_all).await;
    }
}

#[tokio::test]
async fn rejected_write_is_not_reported_as_timeout() {
    let cluster = Cluster::new(1).await;
    cluster.init().await;
    cluster.write(0, create_tenant(1)).await.unwrap();
    let ledger = cluster.ledger(0);
    let stranger = Actor::system(crate::common::id_of(99));
    let error = ledger.write(stranger, None, create_tenant(2)).await.unwrap_err();
    assert!(matches!(error, raft_store::ledger::LedgerError::Refused(_)), "{error}");
}

#[tokio::test]
async fn three_nodes_become_three_voters_and_any_of_them_accepts_writes() {
    let cluster = Cluster::bootstrap(3, 3).await;
    for number in 0..30 {
        cluster.write(number % 3, create_tenant(number)).await.unwrap();
    }
    for at in 0..3 {
        cluster.ledger(at).linearizable().await.unwrap();
        assert_eq!(cluster.read(at, |state| state.tenants.len()), 31);
    }
    let digests: Vec<_> = (0..3).map(|at| cluster.read(at, |state| state.digest())).collect();
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]));
}

#[tokio::test]
async fn a_lost_leader_is_replaced_and_no_acknowledged_write_is_lost() {
    let mut cluster = Cluster::bootstrap(3, 3).await;
    let mut acknowledged = Vec::new();
    for number in 0..1_000 {
        if number % 250 == 125 {
            let leader = cluster.leader().await;
            cluster.kill(leader).await;
            // No explicit wait for the election is needed: the write retries until its timeout.
            cluster.write((leader + 1) % 3, create_tenant(10_000 + number)).await.unwrap();
            cluster.start(leader).await.unwrap();
        }
        cluster.write(number % 3, create_tenant(number)).await.unwrap();
        acknowledged.push(crate::common::name(&format!("t{number}")));
    }
    for at in 0..3 {
        cluster.ledger(at).linearizable().await.unwrap();
        let missing =
            cluster.read(at, |state| acknowledged.iter().filter(|name| !state.tenants.contains_key(*name)).count());
        assert_eq!(missing, 0, "on host {at}");
    }
}

#[tokio::test]
async fn isolated_leader_fails_reads_and_rejoins_after_healing() {
    let cluster = Cluster::bootstrap(3, 3).await;
    let old = cluster.leader().await;
    cluster.isolate(old);
    let other = (old + 1) % 3;
    cluster.write(other, create_tenant(1)).await.unwrap();
    assert!(cluster.ledger(old).linearizable().await.is_err());
    cluster.net.heal();
    eventually("the old leader follows", || {
        cluster.read(old, |state| state.tenants.contains_key(&crate::common::name("t1"))).then_some(())
    })
    .await;
    cluster.write(old, create_tenant(2)).await.unwrap();
}

#[tokio::test]
async fn lagging_follower_catches_up_from_a_snapshot() {
    let mut cluster = Cluster::bootstrap(3, 3).await;
    let leader = cluster.leader().await;
    let lagging = (leader + 1) % 3;
    cluster.kill(lagging).await;
    // Hosts take a snapshot every 300 entries and retain the 150 entries before it.
    cluster.write_all(leader, (0..1_000).map(create_tenant)).await;
    cluster.start(lagging).await.unwrap();
    eventually("the follower has caught up", || {
        (cluster.read(lagging, |state| state.tenants.len()) == 1_001).then_some(())
    })
    .await;
    // Until its own log catches up, the node may serve a fetched copy of the state, which has no CA keys.
    eventually("both hold the same state", || {
        let [on_leader, on_follower] = [leader, lagging].map(|at| cluster.read(at, |state| state.digest()));
        (on_leader == on_follower).then_some(())
    })
    .await;
    // The node can restart from the snapshot that it received.
    cluster.kill(lagging).await;
    cluster.start(lagging).await.unwrap();
    cluster.ledger(lagging).linearizable().await.unwrap();
    assert_eq!(cluster.read(lagging, |state| state.tenants.len()), 1_001);
}

#[tokio::test]
async fn large_rejected_commands_do_not_fill_voter_disks() {
    let cluster = Cluster::bootstrap(3, 3).await;
    cluster.write(0, create_tenant(1)).await.unwrap();
    let verbose = Actor { subject: "x".repeat(200_000), ..Actor::system(crate::common::id_of(1)) };
    // Too few entries to trigger a snapshot by count, but a hundred times the byte limit.
    for _ in 0..200 {
        cluster.ledger(0).write(verbose.clone(), None, create_tenant(1)).await.unwrap_err();
    }
    for (at, host) in cluster.hosts.iter().enumerate().take(3) {
        let bytes = host.disk.bytes("ledger.redb").len();
        assert!(bytes < 15 << 20, "{bytes} bytes on the disk of {at}");
    }
}

#[tokio::test]
async fn five_voters_tolerate_two_failures_but_not_three() {
    let mut cluster = Cluster::bootstrap(7, 5).await;
    let leader = cluster.leader().await;
    assert_eq!(cluster.ledger(leader).status().tolerance, Some(2));
    let voters = cluster.ledger(leader).status().voters;
    let others: Vec<usize> = (0..7).filter(|at| *at != leader && voters.contains(&cluster.hosts[*at].id)).collect();
    for at in &others[..2] {
        cluster.kill(*at).await;
    }
    cluster.write(leader, create_tenant(1)).await.unwrap();
    assert_eq!(cluster.ledger(leader).status().tolerance, Some(0));
    let message = cluster.ledger(leader).status().tolerance_message;
    assert!(message.contains("writes stop if"), "{message}");
    cluster.kill(others[2]).await;
    assert!(cluster.write(leader, create_tenant(2)).await.is_err());
    assert_eq!(cluster.ledger(leader).status().tolerance, None);
    for at in &others[..3] {
        cluster.start(*at).await.unwrap();
    }
    eventually("writes continue", || cluster.ledger(leader).status().tolerance).await;
    cluster.write(others[0], create_tenant(3)).await.unwrap();
}

#[tokio::test]
async fn asymmetric_partition_of_the_leader_does_not_stop_writes() {
    let cluster = Cluster::bootstrap(3, 3).await;
    let leader = cluster.leader().await;
    // The leader can send, but receives no responses.
    for at in (0..3).filter(|at| *at != leader) {
        cluster.net.cut_direction(cluster.hosts[at].id, cluster.hosts[leader].id);
    }
    let other = (leader + 1) % 3;
    cluster.write(other, create_tenant(1)).await.unwrap();
    cluster.net.heal();
    cluster.write(leader, create_tenant(2)).await.unwrap();
}

#[tokio::test]
async fn voter_with_a_full_disk_halts_and_reports_it() {
    let mut cluster = Cluster::bootstrap(3, 3).await;
    let leader = cluster.leader().await;
    cluster.hosts[leader].disk.set_full(true);
    // The write may succeed through the others, or its outcome may stay unknown. But it is never acknowledged and
    // then lost.
    let written = cluster.write((leader + 1) % 3, create_tenant(1)).await;
    let reason = eventually("the leader has stopped", || cluster.ledger(leader).status().halted).await;
    assert!(reason.contains("ledger.journal") && cluster.ledger(leader).is_disk_full(), "{reason}");
    cluster.write((leader + 1) % 3, create_tenant(2)).await.unwrap();
    cluster.hosts[leader].disk.set_full(false);
    cluster.kill(leader).await;
    cluster.start(leader).await.unwrap();
    cluster.ledger(leader).linearizable().await.unwrap();
    let exists = cluster.read(leader, |state| state.tenants.contains_key(&crate::common::name("t1")));
    assert!(exists || written.is_err());
}

/// A voter that lost its log normally refuses to start. If it starts anyway, the leader must not halt.
#[tokio::test]
async fn voter_with_a_lost_log_halts_no_other_node() {
    let mut cluster = Cluster::bootstrap(3, 3).await;
    cluster.write_all(0, (0..20).map(create_tenant)).await;
    let leader = cluster.leader().await;
    let victim = (leader + 1) % 3;
    cluster.kill(victim).await;
    cluster.hosts[victim].disk = crate::common::disk::MemoryDisk::new(99);
    cluster.start(victim).await.unwrap();
    cluster.write(leader, create_tenant(20)).await.unwrap();
    let caught_up = || (cluster.read(victim, |state| state.tenants.len()) == 22).then_some(());
    eventually("the feed restarts", caught_up).await;
    for at in 0..3 {
        assert_eq!(cluster.ledger(at).status().halted, None);
    }
}
