//! Tests the cost of the feed: what members build and send for nodes outside the Raft group.

use std::sync::Arc;

use fabric::model::{Attachment, Desired, MachineSpec};
use fabric::{Disk, MachineId};
use raft_store::command::Command;
use raft_store::feed::{FeedView, NetworkView};
use raft_store::ledger::{FeedStats, LedgerRole};
use raft_store::limits::FEATURE_LEVEL;
use raft_store::snapshot::{CaKeys, to_records};

use crate::common::{Cluster, create_tenant, eventually, id_of, machine_commands, name, place};

const WORKER: usize = 3;

fn total(cluster: &Cluster, counter: fn(FeedStats) -> u64) -> u64 {
    cluster.hosts.iter().filter_map(|host| host.ledger.as_ref()).map(|ledger| counter(ledger.feed_stats())).sum()
}

/// Creates an image and a network, and waits until the host at `client` has them.
async fn prepare(cluster: &Cluster, client: usize) {
    let has_level = || (cluster.ledger(client).local_view().feature_level == FEATURE_LEVEL).then_some(());
    eventually("the feature level is raised", has_level).await;
    let [image, _] = machine_commands(1, false);
    cluster.write(0, image).await.unwrap();
    let (tenant, subnets) = (name("default"), vec!["10.9.0.0/16".parse().unwrap()]);
    let network = Command::CreateNetwork { tenant, name: name("lan"), subnets, mtu: None, firewall: vec![] };
    cluster.write(0, network).await.unwrap();
    catch_up(cluster, client).await;
}

async fn catch_up(cluster: &Cluster, client: usize) {
    let read = async { while cluster.ledger(client).linearizable().await.is_err() {} };
    tokio::time::timeout(fabric::testing::deadline(), read).await.unwrap();
}

async fn add_machine(cluster: &Cluster, number: u16, node: u8) {
    let mut spec = Box::new(MachineSpec { command: vec!["run".into()], ..MachineSpec::new(name("web")) });
    spec.networks = vec![Attachment { network: name("lan"), addresses: vec![] }];
    spec.options.domains = vec![format!("m{number}.example")];
    let (id, tenant) = (MachineId(u128::from(number).to_le_bytes()), name("default"));
    let create =
        Command::CreateMachine { id, tenant, name: name(&format!("m{number}")), spec, desired: Desired::Running };
    cluster.write(0, create).await.unwrap();
    cluster.write(0, place(id, 0, id_of(node))).await.unwrap();
}

/// Returns the worker's view, after comparing its network with a full build.
async fn checked_view(cluster: &Cluster) -> FeedView {
    catch_up(cluster, 0).await;
    catch_up(cluster, WORKER).await;
    let view = cluster.ledger(WORKER).local_view();
    let built = cluster.read(0, |state| NetworkView::from_state(state, view.networks[0].network.vni));
    assert_eq!(view.networks, [built.unwrap()]);
    view
}

#[tokio::test]
async fn writes_build_no_views_and_unrelated_writes_send_nothing() {
    let cluster = Cluster::with_worker().await;
    prepare(&cluster, WORKER).await;
    add_machine(&cluster, 1, 4).await;
    checked_view(&cluster).await;
    let mut ingress = cluster.ledger(WORKER).next_ingress_view(Arc::default()).await;
    let built = |it: FeedStats| it.whole_views + it.whole_states + it.whole_ingress_views;
    let (views, bytes) = (total(&cluster, built), total(&cluster, |it| it.bytes_sent));
    for number in 0..50 {
        cluster.write(0, create_tenant(number)).await.unwrap();
        catch_up(&cluster, WORKER).await;
    }
    // A long poll from before these writes may still deliver the machine.
    let sent = total(&cluster, |it| it.bytes_sent) - bytes;
    assert!(sent < 8_000, "{sent} bytes");
    for number in 2..10 {
        add_machine(&cluster, number, 1).await;
        while ingress.routes.iter().filter(|route| route.node.is_some()).count() < usize::from(number) {
            ingress = cluster.ledger(WORKER).next_ingress_view(ingress).await;
        }
    }
    assert_eq!(checked_view(&cluster).await.machines.len(), 1);
    assert_eq!(ingress.routes, cluster.ledger(0).current_ingress_view(0).await.unwrap().routes);
    assert_eq!(total(&cluster, built), views);
}

#[tokio::test]
async fn returning_worker_gets_a_whole_view_and_then_saves_only_deltas() {
    let mut cluster = Cluster::with_worker().await;
    prepare(&cluster, WORKER).await;
    add_machine(&cluster, 1, 4).await;
    checked_view(&cluster).await;
    cluster.kill(WORKER).await;
    for number in 2..270 {
        add_machine(&cluster, number, (number % 3) as u8 + 1).await;
    }
    cluster.start(WORKER).await.unwrap();
    assert_eq!(checked_view(&cluster).await.networks[0].neighbours.len(), 269);
    // The first response may come from a member that lags, so the view can have been small until now.
    add_machine(&cluster, 299, 4).await;
    checked_view(&cluster).await;
    let file = cluster.hosts[WORKER].disk.read("feed").unwrap();
    for (number, node) in [(300, 1), (301, 4)] {
        add_machine(&cluster, number, node).await;
        checked_view(&cluster).await;
    }
    let view = cluster.ledger(WORKER).local_view();
    assert!(cluster.hosts[WORKER].disk.read("feed").unwrap() == file, "the whole view was saved again");
    cluster.kill(WORKER).await;
    cluster.isolate(WORKER);
    cluster.start(WORKER).await.unwrap();
    let loaded = cluster.ledger(WORKER).local_view();
    assert_eq!((loaded.machines, loaded.networks), (view.machines, view.networks));
}

#[tokio::test]
async fn spare_downloads_the_state_once_even_if_its_member_fails() {
    let cluster = Cluster::bootstrap(8, 5).await;
    let spare = eventually("one spare", || {
        let spares: Vec<_> = (0..8).filter(|at| cluster.ledger(*at).status().role == LedgerRole::Spare).collect();
        (spares.len() == 1).then(|| spares[0])
    })
    .await;
    prepare(&cluster, spare).await;
    let states = total(&cluster, |it| it.whole_states);
    for number in 1..=10 {
        if number == 5 {
            let source = (0..8).max_by_key(|at| cluster.ledger(*at).feed_stats().deltas).unwrap();
            cluster.net.isolate(cluster.hosts[spare].id, &[cluster.hosts[source].id]);
        }
        add_machine(&cluster, number, 1).await;
        catch_up(&cluster, spare).await;
    }
    catch_up(&cluster, 0).await;
    let records = |at| cluster.read(at, |state| to_records(state, CaKeys::Without).collect::<Vec<_>>());
    assert!(records(spare) == records(0));
    assert_eq!(total(&cluster, |it| it.whole_states), states);
    assert!(total(&cluster, |it| it.replayed_entries) > 0);
}
