//! A voter that leaves the Raft group and erases its replica.

use fabric::model::Role;
use raft_store::command::{Command, RoleCommand, RoleStep};
use raft_store::ledger::{LedgerRole, erase_replica};
use raft_store::limits::FEATURE_LEVEL;

use crate::common::{Cluster, create_tenant, eventually, poll_pause};

const VOTE: fabric::RpcKind = 101;
const PRE_VOTE: fabric::RpcKind = 102;

#[tokio::test]
async fn former_member_writes_after_a_leader_change() {
    let mut cluster = Cluster::bootstrap(4, 3).await;
    let leader = cluster.leader().await;
    let has_role = |at: usize, role| cluster.ledger(at).status().role == role;
    let is_raised = || cluster.read(leader, |state| state.settings.feature_level == FEATURE_LEVEL);
    let follower = || (0..4).find(|at| is_raised() && *at != leader && has_role(*at, LedgerRole::Voter));
    let former = eventually("a follower votes", follower).await;
    let demote = RoleCommand { node: cluster.hosts[former].id, step: RoleStep::Demote, expected_revision: None };
    cluster.write(leader, demote.into()).await.unwrap();
    let is_replaced = || {
        let expected = |at| if at == former { LedgerRole::Spare } else { LedgerRole::Voter };
        (0..4).all(|at| at == leader || has_role(at, expected(at)))
    };
    eventually("the node is replaced", || is_replaced().then_some(())).await;
    cluster.write(leader, create_tenant(1)).await.unwrap();
    cluster.kill(leader).await;
    cluster.leader().await;
    cluster.write(former, create_tenant(2)).await.unwrap();
}

#[tokio::test]
async fn demoted_node_does_not_elect_a_voter_that_missed_the_demotion() {
    let mut cluster = Cluster::bootstrap(3, 3).await;
    let leader = cluster.leader().await;
    let (stale, demoted) = ((leader + 1) % 3, (leader + 2) % 3);
    let is_ready = || {
        cluster.read(stale, |state| state.settings.feature_level == FEATURE_LEVEL)
            && cluster.ledger(stale).status().role == LedgerRole::Voter
    };
    eventually("the level is raised", || is_ready().then_some(())).await;
    cluster.kill(stale).await;

    let node = cluster.hosts[demoted].id;
    let step = |step| Command::from(RoleCommand { node, step, expected_revision: None });
    assert!(cluster.write(leader, step(RoleStep::StepDown)).await.is_err(), "the node still votes");
    cluster.write(leader, step(RoleStep::Demote)).await.unwrap();
    let has_left = || cluster.ledger(demoted).status().role == LedgerRole::Spare;
    eventually("the node has left", || has_left().then_some(())).await;
    while cluster.write(leader, step(RoleStep::StepDown)).await.is_err() {
        poll_pause().await;
    }
    cluster.ledger(demoted).linearizable().await.unwrap();
    cluster.ledger(demoted).prepare_erasure().await.unwrap();
    cluster.kill(demoted).await;
    erase_replica(&cluster.hosts[demoted].disk).unwrap();
    cluster.hosts[demoted].role = Role::Worker;
    cluster.write(leader, create_tenant(1)).await.unwrap();
    cluster.kill(leader).await;

    cluster.net.traffic.lock().clear();
    cluster.start(demoted).await.unwrap();
    cluster.start(stale).await.unwrap();
    let calls = |kind| cluster.net.traffic.lock().get(&kind).map_or(0, |(calls, _)| *calls);
    eventually("the stale voter campaigns twice", || (calls(PRE_VOTE) + calls(VOTE) >= 2).then_some(())).await;
    assert_eq!(calls(VOTE), 0, "a pre-vote was granted");
}
