//! Leases through the ledger: only the leader grants them, and they prevent takeovers.

use crate::common::{Cluster, eventually, id_of, machine_commands, machine_id, name, place};
use fabric::limits::{LEASE_TTL, SHORT_LEASE_TTL};
use raft_store::command::{Command, Outcome, PlaceResult};
use raft_store::lease::LeaseVerdict;
use raft_store::ledger::LedgerError;
use raft_store::limits::SHORT_LEASE_LEVEL;

fn takeover(from: u8, to: u8) -> Command {
    Command::Takeover {
        machine: machine_id(1),
        epoch: 1,
        from: id_of(from),
        candidates: vec![id_of(to)],
        leader_term: 0,
        reason: "it died".into(),
    }
}

#[tokio::test]
async fn lease_blocks_takeover_until_it_expires() {
    let mut cluster = Cluster::bootstrap(3, 3).await;
    cluster.write_all(0, machine_commands(1, true)).await;
    let leader = cluster.leader().await;
    let (owner, successor) = ((leader + 1) % 3, (leader + 2) % 3);
    let (owner_number, successor_number) = (owner as u8 + 1, successor as u8 + 1);
    cluster.write(0, place(machine_id(1), 0, id_of(owner_number))).await.unwrap();
    eventually("the level is raised", || {
        cluster.read(leader, |state| (state.settings.feature_level >= SHORT_LEASE_LEVEL).then_some(()))
    })
    .await;
    let renewal = cluster.ledger(owner).renew_lease().await.unwrap();
    assert_eq!(renewal.grant.ttl_ms, SHORT_LEASE_TTL.as_millis() as u64);
    cluster.ledger(leader).renew_lease().await.unwrap();

    // While the owner is alive no takeover is possible, whichever node proposes it.
    let refused = cluster.write(successor, takeover(owner_number, successor_number)).await.unwrap_err();
    assert!(matches!(refused, LedgerError::Refused(ref r) if r.code.as_str().starts_with("lease-")), "{refused}");

    let started = tokio::time::Instant::now();
    cluster.kill(owner).await;
    let outcome = loop {
        let ledger = cluster.ledger(successor);
        let actor = raft_store::command::Actor::system(ledger.node());
        match ledger.write(actor, None, takeover(owner_number, successor_number)).await {
            Ok(applied) => break applied.outcome,
            Err(LedgerError::Refused(refusal)) => assert!(refusal.code.as_str().starts_with("lease-"), "{refusal}"),
            Err(error) => panic!("{error}"),
        }
        assert!(started.elapsed() < fabric::testing::scaled(LEASE_TTL * 3));
        crate::common::poll_pause().await;
    };
    assert!(started.elapsed() > SHORT_LEASE_TTL - std::time::Duration::from_secs(1), "{:?}", started.elapsed());
    let expected = PlaceResult::Placed { machine: machine_id(1), node: id_of(successor_number), epoch: 2 };
    assert_eq!(outcome, Outcome::Placed { items: vec![expected] });
    assert!(cluster.read(leader, |state| state.machine_by_name(&name("default"), &name("m1")).is_some()));
    // The takeover is complete, so the former owner can get leases again.
    cluster.start(owner).await.unwrap();
    cluster.ledger(owner).linearizable().await.unwrap();
    cluster.ledger(owner).renew_lease().await.unwrap();
    assert!(matches!(
        cluster.ledger(successor).check_lease(id_of(owner_number), true).await,
        Ok(LeaseVerdict::Held { .. })
    ));
}

#[tokio::test]
async fn confirm_command_alone_keeps_the_owner_alive() {
    let mut cluster = Cluster::bootstrap(3, 3).await;
    cluster.write_all(0, machine_commands(1, false)).await;
    let leader = cluster.leader().await;
    let owner = (leader + 1) % 3;
    let id = id_of(owner as u8 + 1);
    cluster.write(0, place(machine_id(1), 0, id)).await.unwrap();
    cluster.kill(owner).await;
    let ledger = cluster.ledger(leader);
    let started = tokio::time::Instant::now();
    while !matches!(ledger.check_lease(id, false).await, Ok(LeaseVerdict::Expired { .. })) {
        assert!(started.elapsed() < fabric::testing::scaled(LEASE_TTL * 3));
        crate::common::poll_pause().await;
    }
    // Simulate a confirmation from the owner that another member has relayed.
    let confirm = Command::Confirm { machine: machine_id(1), epoch: 1 };
    ledger.write(raft_store::command::Actor::system(id), None, confirm).await.unwrap();
    assert!(matches!(ledger.check_lease(id, false).await, Ok(LeaseVerdict::Held { .. })));
}

#[tokio::test]
async fn isolated_leader_grants_no_lease() {
    let cluster = Cluster::bootstrap(3, 3).await;
    let leader = cluster.leader().await;
    cluster.isolate(leader);
    assert!(cluster.ledger(leader).renew_lease().await.is_err());
}
