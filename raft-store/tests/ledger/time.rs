//! Cluster time and the age of the state on witnesses and workers.

use std::time::Duration;

use fabric::model::Role;

use crate::common::{Cluster, create_tenant, eventually};

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn a_voter_and_the_witness_correct_the_time_on_all_nodes() {
    let mut cluster = Cluster::with_two_voters().await;
    cluster.admit(3, Role::Witness).await;
    let is_voting = || Some(cluster.ledger(0).status()).filter(|it| !it.is_reconfiguring && it.witnesses.len() == 1);
    eventually("the witness votes", is_voting).await;
    let before_ms = cluster.read(0, |state| state.settings.at_ms);
    for at in [1, 2] {
        cluster.kill(at).await;
        cluster.hosts[at].clock_lag = 2 * HOUR;
        cluster.start(at).await.unwrap();
    }
    for ledger in [0, 1, 2].map(|at| cluster.ledger(at)) {
        let is_corrected = || ledger.now_ms().abs_diff(before_ms - 7_200_000) < 600_000;
        eventually("the time is corrected", || (is_corrected() && ledger.stamp_ms() >= before_ms).then_some(())).await;
    }
}

#[tokio::test]
async fn worker_state_age_includes_its_feed_sources_age() {
    let cluster = Cluster::with_worker().await;
    let (ids, leader, worker) = (cluster.ids(), cluster.leader().await, cluster.ledger(3));
    eventually("the worker is current", || worker.state_age().filter(|age| age.as_secs() < 1)).await;
    let majority = [ids[leader], ids[(leader + 1) % 3]];
    cluster.net.isolate(ids[(leader + 2) % 3], &majority);
    cluster.net.isolate(ids[3], &majority);
    cluster.write(leader, create_tenant(1)).await.unwrap();
    let written = tokio::time::Instant::now();
    eventually("a long poll has ended", || {
        let elapsed = written.elapsed();
        assert!(worker.state_age().unwrap() + Duration::from_secs(1) >= elapsed);
        (elapsed.as_secs() >= 6).then_some(())
    })
    .await;
}
