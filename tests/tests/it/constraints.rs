//! Placement by zone, label and LAN, and replacements at a full quota.

use smartnode_tests::machines::is_running;
use smartnode_tests::{Cluster, poll};

const SLEEPER: &str = "--image base --network none -- /bin/sleep 9999";
const QUICK_UPDATES: &str = "--update-monitor 0s --update-drain 0s";

fn start(nodes: usize, name: &str) -> Cluster {
    let cluster = Cluster::new(nodes, name);
    cluster.run_ok("image from-host base /bin/sleep");
    cluster
}

fn wait_pending(cluster: &Cluster, machine: &str, cause: &str) {
    cluster.wait_machine(0, machine, cause, |it| it["waiting"].as_str().is_some_and(|reason| reason.contains(cause)));
}

fn wait_on(cluster: &Cluster, machine: &str, node: &str) {
    cluster.wait_machine(0, machine, node, |it| is_running(it) && it["placement"]["node"] == node);
}

fn wait_for_copy(cluster: &Cluster, node: &str) {
    poll::until("the only copy is on the expected node", || {
        let volume = cluster.get(0, "/v1/tenants/default/volumes/data").unwrap();
        matches!(&volume["copies"].as_array()?[..], [copy] if copy["node"] == node && copy["complete"] == true)
            .then_some(())
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn machines_and_copies_follow_their_constraints() {
    let cluster = start(3, "constraints");
    cluster.run_ok("volume create data --size 32m --copies 1 --every 1s --constraint labels.disk==hdd");
    cluster.run_ok(&format!("machine create db -v data:/data --constraint zone==home {SLEEPER}"));
    wait_pending(&cluster, "db", "no available node matches constraint zone==home");
    cluster.run_ok("node update n3 --label disk=hdd");
    cluster.run_ok("node update n2 --zone home");
    wait_on(&cluster, "db", "n2");
    wait_for_copy(&cluster, "n3");
    cluster.cli(0, &["machine", "move", "db", "--to", "n1", "--wait"]).expect_failure("constraint zone==home");

    cluster.run_ok(&format!(
        "service create agent --every-node --constraint labels.disk==hdd {QUICK_UPDATES} --wait {SLEEPER}"
    ));
    wait_on(&cluster, "agent-1", "n3");
    cluster.run_ok(&format!("machine create away --constraint zone!=home {SLEEPER}"));
    wait_pending(&cluster, "away", "no approved node matches");
    cluster.run_ok("node update n1 --approve");
    wait_on(&cluster, "away", "n1");
    cluster.run_ok("volume copies data 1 --constraint labels.disk!=hdd");
    wait_for_copy(&cluster, "n1");

    cluster.run_ok("machine update away --constraint none --prefer labels.disk==hdd");
    poll::until("a move is planned", || {
        cluster.run_ok("node balance --dry-run -o json").json()["moves"].get(0).map(drop)
    });
    cluster.run_ok("node balance --wait");
    wait_on(&cluster, "away", "n3");

    cluster.run_ok("network create lan --attach eth0 --subnet 192.168.201.0/24");
    cluster.run_ok("machine create hub --image base --network lan:192.168.201.50 -- /bin/sleep 9999");
    wait_pending(&cluster, "hub", "the LAN subnet of network lan");
    cluster.run_on(1, "ip", &["address", "add", "192.168.201.2/24", "dev", "eth0"]).ok();
    wait_on(&cluster, "hub", "n2");
}

#[test]
#[ignore = "needs root and namespaces"]
fn updates_and_drains_work_at_a_full_quota() {
    let cluster = start(2, "surge");
    cluster.run_ok("tenant update default --machines 4");
    cluster.run_ok("node update n2 --zone home");
    for service in ["web --replicas 2", "api", "mail"] {
        cluster.run_ok(&format!("service create {service} --prefer zone==home {QUICK_UPDATES} --wait {SLEEPER}"));
    }
    let wait_for_all_on = |node: &str| {
        poll::until("exactly four machines run on the node", || {
            let list = cluster.get(0, "/v1/tenants/default/machines").unwrap();
            let machines = list["items"].as_array()?;
            (machines.len() == 4 && machines.iter().all(|it| is_running(it) && it["placement"]["node"] == node))
                .then_some(())
        })
    };
    cluster.run_ok("service update web -e A=b --wait");
    wait_for_all_on("n2");
    cluster.run_ok("node drain n2 --wait");
    wait_for_all_on("n1");
}
