//! Two voters and a witness, which votes on entries that it cannot read.

use fabric::model::Role;
use raft_store::command::{Ca, CaCommand};

use crate::common::{Cluster, create_tenant, eventually, id_of, name};

const WITNESS: usize = 2;

async fn add_witness(cluster: &Cluster) {
    cluster.admit(3, Role::Witness).await;
    for index in 0..3 {
        let votes =
            || Some(cluster.ledger(index).status()).filter(|it| !it.is_reconfiguring && it.witnesses == [id_of(3)]);
        let status = eventually("the witness votes", votes).await;
        assert_eq!((status.voters.len(), status.tolerance), (2, Some(1)));
    }
}

#[tokio::test]
async fn witness_replicates_missed_writes_to_the_other_voter() {
    let mut cluster = Cluster::with_two_voters().await;
    // Write enough that the witness starts from a snapshot.
    cluster.write_all(0, (0..700).map(create_tenant)).await;
    add_witness(&cluster).await;
    let leader = cluster.leader().await;
    let other = 1 - leader;
    cluster.kill(other).await;
    cluster.write_all(leader, (700..720).map(create_tenant)).await;
    cluster.kill(leader).await;
    cluster.kill(WITNESS).await;
    cluster.start(WITNESS).await.unwrap();
    cluster.start(other).await.unwrap();
    eventually("the other voter leads", || {
        (cluster.ledger(other).status().leader == Some(id_of(other as u8 + 1))).then_some(())
    })
    .await;
    cluster.write(other, create_tenant(720)).await.unwrap();
    assert_eq!(cluster.read(other, |state| state.tenants.len()), 722);
    cluster.start(leader).await.unwrap();
    let states_match =
        || (cluster.read(leader, |state| state.digest()) == cluster.read(other, |state| state.digest())).then_some(());
    eventually("both voters have one state", states_match).await;

    assert!(cluster.read(WITNESS, |state| state.cas.is_empty() && !state.tenants.contains_key(&name("t719"))));
    for file in ["ledger.redb", "ledger.journal"] {
        let bytes = cluster.hosts[WITNESS].disk.bytes(file);
        assert!(
            !bytes.windows(64).any(|part| part == [2; 64]) && !bytes.windows(4).any(|part| part == b"t719"),
            "{file}"
        );
    }
    assert!(cluster.write(WITNESS, create_tenant(721)).await.is_err(), "it has the rights of a worker");
}

#[tokio::test]
async fn voter_needing_a_snapshot_waits_for_the_other_voter() {
    let mut cluster = Cluster::with_two_voters().await;
    add_witness(&cluster).await;
    let leader = cluster.leader().await;
    let other = 1 - leader;
    cluster.kill(other).await;
    cluster.write_all(leader, (0..900).map(create_tenant)).await;
    cluster.kill(leader).await;
    cluster.start(other).await.unwrap();
    assert!(cluster.write(other, create_tenant(900)).await.is_err());
    assert!(cluster.read(other, |state| state.is_initialized()), "it has not taken the witness's empty snapshot");
    cluster.start(leader).await.unwrap();
    eventually("it catches up", || cluster.read(other, |state| (state.tenants.len() > 900).then_some(()))).await;
}

#[test]
fn a_voter_catches_up_from_the_witness_across_a_ca_retirement() {
    for misses_retirement in [false, true] {
        // Each case has its own runtime, so that no task of the first outlives it.
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async move {
            let mut cluster = Cluster::with_two_voters().await;
            add_witness(&cluster).await;
            let leader = cluster.leader().await;
            let other = 1 - leader;
            cluster.write_all(leader, (0..40).map(create_tenant)).await;
            let old = cluster.read(leader, |state| *state.current_ca().unwrap().0);
            let rotate = CaCommand::Rotate(Ca { cert_der: vec![3; 64], key_pkcs8: vec![4; 64] });
            let revision = cluster.write(leader, rotate.into()).await.unwrap();
            cluster.ledger(other).checkpoint(revision, None).await.unwrap();
            let confirm = CaCommand::Confirm { revision, nodes: (1..=3).map(id_of).collect() };
            cluster.write(leader, confirm.into()).await.unwrap();
            if misses_retirement {
                cluster.kill(other).await;
            }
            let retired = cluster.write(leader, CaCommand::Retire { ca: old, force: false }.into()).await.unwrap();
            if misses_retirement {
                cluster.ledger(WITNESS).checkpoint(retired, Some(revision)).await.unwrap();
            } else {
                cluster.ledger(other).checkpoint(retired, None).await.unwrap();
                cluster.kill(other).await;
            }
            cluster.write(leader, create_tenant(40)).await.unwrap();
            cluster.kill(leader).await;
            cluster.start(other).await.unwrap();
            let has_all = || cluster.read(other, |state| state.tenants.contains_key(&name("t40")).then_some(()));
            eventually("the other voter has the last write", has_all).await;
        });
    }
}
