//! Tests of spares: nodes outside the Raft group. They read and write through Raft members, and long-poll a member for
//! their own records (the feed).

use std::time::Duration;

use crate::common::{Cluster, create_tenant, eventually, id_of, machine_commands, machine_id, name, place};
use fabric::Code;
use raft_store::command::{Command, NodePatch};
use raft_store::ledger::{LedgerError, LedgerRole};
use raft_store::state::Topic;

/// A command that changes the worker's own record, and so appears in its feed.
fn cordon(cordoned: bool) -> Command {
    let patch = NodePatch { cordoned: Some(cordoned), ..NodePatch::default() };
    Command::UpdateNode { node: id_of(4), patch: Box::new(patch), expected_revision: None }
}

#[tokio::test]
async fn worker_receives_its_machines_and_keeps_them_across_restarts() {
    let mut cluster = Cluster::with_worker().await;
    cluster.write_all(0, machine_commands(1, false)).await;
    cluster.write(1, place(machine_id(1), 0, id_of(4))).await.unwrap();
    let view = eventually("the worker knows its machine", || {
        let view = cluster.ledger(3).local_view();
        (view.machines.len() == 1).then_some(view)
    })
    .await;
    assert_eq!(view.machines[0].id, machine_id(1));
    // The worker's view holds only its own records. A record missing there may still exist.
    assert_eq!(cluster.read(3, |state| state.machines_on(id_of(4)).count()), 1);
    cluster.ledger(3).linearizable().await.unwrap();
    assert_eq!(cluster.read(3, |state| state.nodes.len()), 1);
    assert_eq!(cluster.ledger(3).status().role, LedgerRole::Spare);
    // The worker confirms by a forwarded write, which then appears in its feed.
    let confirm = Command::Confirm { machine: machine_id(1), epoch: 1 };
    cluster.write(3, confirm).await.unwrap();
    eventually("the confirmation comes back", || {
        cluster.ledger(3).local_view().machines[0].placement.filter(|placement| placement.confirmed)
    })
    .await;
    // After a restart without network access, the worker still knows its machines.
    cluster.kill(3).await;
    cluster.isolate(3);
    cluster.start(3).await.unwrap();
    assert_eq!(cluster.ledger(3).local_view().machines.len(), 1);
    assert_eq!(cluster.ledger(3).local_view().node.unwrap().name, name("n4"));
}

#[tokio::test]
async fn watchers_wake_on_voters_and_workers() {
    let cluster = Cluster::with_worker().await;
    cluster.write_all(0, machine_commands(1, false)).await;
    let mut watchers = Vec::new();
    for node in [1, 3] {
        cluster.ledger(node).linearizable().await.unwrap();
        watchers.push((node, cluster.ledger(node).watch(&[Topic::Node(id_of(4))])));
    }
    let mut unrelated = cluster.ledger(1).watch(&[Topic::Node(id_of(2)), Topic::Services]);
    cluster.write(0, place(machine_id(1), 0, id_of(4))).await.unwrap();
    for (node, mut watcher) in watchers {
        let is_placed = || cluster.read(node, |state| state.machines_on(id_of(4)).count()) == 1;
        eventually("the watcher wakes", || (watcher.take_changed() && is_placed()).then_some(())).await;
    }
    assert!(!unrelated.take_changed());
}

#[tokio::test]
async fn worker_uses_cluster_time_despite_a_wrong_clock() {
    let mut cluster = Cluster::with_worker().await;
    cluster.kill(3).await;
    cluster.hosts[3].clock_lag = Duration::from_secs(3600);
    cluster.start(3).await.unwrap();
    for at in [0, 3] {
        let index = cluster.write(0, cordon(at == 0)).await.unwrap();
        eventually("the worker is fed", || (cluster.ledger(3).local_view().at.1 >= index).then_some(())).await;
        let (stamp, shown) = (cluster.read(0, |state| state.settings.at_ms), cluster.ledger(3).now_ms());
        assert!((stamp..stamp + 60_000).contains(&shown), "{shown} is not soon after {stamp}");
    }
    // An entry that does not concern the worker still advances the timestamp of its view.
    cluster.write(0, create_tenant(1)).await.unwrap();
    let stamp = cluster.read(0, |state| state.settings.at_ms);
    cluster.ledger(3).linearizable().await.unwrap();
    assert!(cluster.read(3, |state| state.settings.at_ms) >= stamp);
    // After a restart without a network, the worker continues with the time of the last change that concerned it.
    let last_change_ms = cluster.ledger(3).local_view().at_ms;
    cluster.kill(3).await;
    cluster.isolate(3);
    cluster.start(3).await.unwrap();
    let now = cluster.ledger(3).now_ms();
    assert!(now > last_change_ms - 60_000, "{now} is long before {last_change_ms}");
}

#[tokio::test]
async fn worker_switches_away_from_a_partitioned_feed_source() {
    let cluster = Cluster::with_worker().await;
    cluster.write_all(0, machine_commands(1, false)).await;
    cluster.write(0, place(machine_id(1), 0, id_of(4))).await.unwrap();
    // The worker may be polling any member, so partition each follower in turn from the other members. The worker
    // can still reach that follower.
    let leader = cluster.leader().await;
    for cut_off in (0..3).filter(|at| *at != leader) {
        for other in (0..3).filter(|at| *at != cut_off) {
            cluster.net.cut_direction(cluster.hosts[other].id, cluster.hosts[cut_off].id);
        }
        let patch = cordon(cut_off % 2 == 0);
        let index = cluster.write(leader, patch).await.unwrap();
        eventually("the worker is fed by another", || (cluster.ledger(3).local_view().at.1 >= index).then_some(()))
            .await;
        cluster.net.heal();
    }
}

/// The RPC kind with which a worker fetches its feed.
const PAGE: u16 = 391;

#[tokio::test]
async fn linearizable_read_on_a_worker_shows_machine_changes() {
    let cluster = Cluster::with_worker().await;
    for number in [1, 2] {
        cluster.write_all(0, machine_commands(number, false)).await;
        cluster.write(0, place(machine_id(number), 0, id_of(4))).await.unwrap();
    }
    let owned = |cluster: &Cluster| cluster.read(3, |state| state.machines_on(id_of(4)).count());
    cluster.ledger(3).linearizable().await.unwrap();
    assert_eq!(owned(&cluster), 2, "no waiting for the feed");
    // The feed sends nothing for entries that do not concern the worker, so reads must not wait for it.
    let index = cluster.write(0, create_tenant(1)).await.unwrap();
    let started = tokio::time::Instant::now();
    cluster.ledger(3).wait_applied(index).await.unwrap();
    cluster.ledger(3).linearizable().await.unwrap();
    // A feed long poll takes 5 s, so finishing within 4 s shows that the reads did not wait for it.
    assert!(started.elapsed() < fabric::testing::scaled(Duration::from_secs(4)), "{:?}", started.elapsed());
    assert!(*cluster.ledger(3).changed().borrow() >= index);

    // A machine that the worker releases is missing in its view, but still exists.
    let release = Command::Release { machine: machine_id(1), epoch: 1 };
    let index = cluster.write(3, release).await.unwrap();
    cluster.ledger(3).wait_applied(index).await.unwrap();
    assert_eq!(owned(&cluster), 1);
    assert_eq!(cluster.read(3, |state| state.machines.len()), 1);
    assert_eq!(cluster.read(0, |state| state.machines.len()), 2);
}

#[tokio::test]
async fn worker_without_a_feed_treats_its_view_as_stale() {
    let cluster = Cluster::with_worker().await;
    cluster.write_all(0, machine_commands(1, false)).await;
    cluster.write(0, place(machine_id(1), 0, id_of(4))).await.unwrap();
    cluster.ledger(3).linearizable().await.unwrap();
    // Block the worker's feed, but not its writes.
    cluster.net.muted.lock().insert((id_of(4), PAGE));
    let index = cluster.write(3, Command::Release { machine: machine_id(1), epoch: 1 }).await.unwrap();
    assert!(cluster.ledger(3).wait_applied(index).await.is_err());
    assert!(cluster.ledger(3).linearizable().await.is_err());
    assert!(cluster.ledger(3).read_at(|at, _| at) < index);
    cluster.net.muted.lock().clear();
    cluster.ledger(3).wait_applied(index).await.unwrap();
    assert!(cluster.ledger(3).read_at(|at, _| at) >= index);
    assert_eq!(cluster.read(3, |state| state.machines_on(id_of(4)).count()), 0);
}

#[tokio::test]
async fn worker_lease_depends_only_on_its_own_machines() {
    let cluster = Cluster::with_worker().await;
    cluster.write_all(0, machine_commands(1, true)).await;
    let placed = cluster.write(0, place(machine_id(1), 0, id_of(4))).await.unwrap();
    cluster.ledger(3).linearizable().await.unwrap();
    // Block the feed. Unrelated writes must not raise the revision that a grant requires.
    cluster.net.muted.lock().insert((id_of(4), PAGE));
    for number in 1..=20 {
        cluster.write(0, create_tenant(number)).await.unwrap();
        let revision = cluster.ledger(3).renew_lease().await.unwrap().grant.revision;
        assert_eq!(revision, placed);
        assert!(cluster.ledger(3).read_at(|at, _| at) >= revision);
    }
    // Losing a machine does raise the required revision, beyond the worker's stale view.
    let lost = cluster.write(3, Command::Release { machine: machine_id(1), epoch: 1 }).await.unwrap();
    assert_eq!(cluster.ledger(3).renew_lease().await.unwrap().grant.revision, lost);
    assert!(cluster.ledger(3).read_at(|at, _| at) < lost);
}

#[tokio::test]
async fn worker_cannot_impersonate_nodes_or_read_all_state() {
    let cluster = Cluster::with_worker().await;
    let error = cluster.write(3, create_tenant(1)).await.unwrap_err();
    assert!(matches!(error, LedgerError::Refused(ref refusal) if refusal.code == Code::Denied), "{error}");
    // A request in the name of another node is refused before it is applied.
    let actor = raft_store::command::Actor::system(id_of(1));
    let error = cluster.ledger(3).write(actor, None, create_tenant(1)).await.unwrap_err();
    assert!(matches!(error, LedgerError::Refused(ref refusal) if refusal.code == Code::Denied), "{error}");
    assert!(cluster.ledger(3).refresh(Duration::ZERO).await.is_err());
}

#[tokio::test]
async fn a_spare_reads_everything_but_the_ca_keys() {
    // Eight admitted nodes: five voters, two standbys, and the eighth is a spare.
    let cluster = Cluster::bootstrap(8, 5).await;
    eventually("two standbys", || {
        let at =
            cluster.hosts.iter().position(|host| host.ledger.as_ref().unwrap().status().role == LedgerRole::Leader)?;
        (cluster.ledger(at).status().standbys.len() == 2).then_some(())
    })
    .await;
    let spare = eventually("one spare", || {
        let roles: Vec<LedgerRole> = (0..8).map(|at| cluster.ledger(at).status().role).collect();
        let spares: Vec<usize> = (0..8).filter(|at| roles[*at] == LedgerRole::Spare).collect();
        (spares.len() == 1).then(|| spares[0])
    })
    .await;
    let index = cluster.write(spare, create_tenant(1)).await.unwrap();
    cluster.ledger(spare).linearizable().await.unwrap();
    assert!(cluster.read(spare, |state| state.tenants.contains_key(&name("t1"))));
    assert!(cluster.read(spare, |state| state.settings.index >= index));
    assert!(cluster.read(spare, |state| state.cas.values().all(|ca| ca.key_pkcs8.is_none())));
    assert!(cluster.read(0, |state| state.cas.values().all(|ca| ca.key_pkcs8.is_some())));
    let status = cluster.ledger(spare).status();
    assert_eq!((status.voters.len(), status.tolerance), (5, Some(2)), "{status:?}");
}
