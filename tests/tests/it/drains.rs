//! Drains keep services available, let jobs finish, and leave pinned machines in place.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, smartnode};

use crate::services::probe;

pub(crate) fn pack_image(cluster: &Cluster) {
    cluster.run_ok(&format!("image from-host counter {} /bin/sh /bin/sleep", smartnode().display()));
}

/// Creates a service that takes `start_s` seconds to listen.
pub(crate) fn create_service(cluster: &Cluster, flags: &str, start_s: u32) {
    let network = if flags.contains("--network") { "" } else { "--network none" };
    let line = format!(
        "service create {flags} --image counter {network} --cpu 0.05 --health-tcp 80 --health-interval 1s \
         --health-start-period 2m --update-monitor 100ms --wait -- /bin/sh -c"
    );
    let binary = smartnode();
    let script =
        format!("/bin/sleep {start_s}; exec {} counter-server --port 80 --file /dev/shm/count", binary.display());
    cluster.cli(0, &[&words(&line)[..], &[&script]].concat()).ok();
}

/// Creates a job that runs until `end` returns. It fails if it is started a second time on the same disk.
pub(crate) fn create_job(cluster: &Cluster, end: &str) {
    let script = format!("[ -e /started ] && exit 9; echo > /started; {end}");
    let line = words("service create report --job --image counter --network none --cpu 0.05 -- /bin/sh -c");
    cluster.cli(0, &[&line[..], &[&script]].concat()).ok();
}

pub(crate) fn assert_job_ran_once(cluster: &Cluster) {
    let job = cluster.get(0, "/v1/tenants/default/services/report").expect("the job exists");
    let run = &job["runs"][0];
    assert!(run["ended_ms"].is_u64() && run["failure"].is_null() && run["tries"] == 1, "{job}");
}

/// Runs `work` while a client sends requests to ports 8080 and 8081 of the first node. None may fail.
pub(crate) fn under_load(cluster: &Cluster, work: impl FnOnce()) {
    let (is_done, address) = (AtomicBool::new(false), cluster.lab.host(0).address);
    let client = || {
        let ports = [8080, 8081].into_iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed));
        let request = |port| {
            std::thread::park_timeout(Duration::from_millis(10));
            probe(SocketAddr::new(address, port)).err().map(|error| format!("port {port}: {error}"))
        };
        ports.map(request).collect::<Vec<_>>()
    };
    let results = std::thread::scope(|scope| {
        let client = scope.spawn(|| cluster.in_network(None, client));
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        client.join().expect("the client does not panic")
    });
    let failed: Vec<_> = results.iter().flatten().collect();
    assert!(failed.is_empty(), "{} of {} requests failed: {:?}", failed.len(), results.len(), failed.first());
}

#[test]
#[ignore = "needs root and namespaces"]
fn drain_loses_no_request_and_names_what_it_waits_for() {
    let cluster = Cluster::new(2, "drains");
    pack_image(&cluster);
    cluster.run_ok("node cordon n1");
    // The kernel forwards the first port, and the proxy the second.
    create_service(&cluster, "web --replicas 2 --network default --publish 8080:80", 1);
    create_service(&cluster, "solo --publish 8081:80", 1);
    let until_done = "until [ -e /done ]; do /bin/sleep 0.2; done";
    create_job(&cluster, until_done);
    let one_shot = "service create migrate --label one-shot=true --restart on-failure --image counter --network none \
                    --cpu 0.05 -- /bin/sh -c";
    cluster.cli(0, &[&words(one_shot)[..], &[until_done]].concat()).ok();
    create_service(&cluster, "db --update-order stop-first", 0);
    cluster.run_ok("machine create pin --node n2 --image counter --network none --cpu 0.05 --wait -- /bin/sleep 999");
    cluster.run_ok("node uncordon n1");
    cluster.cli(0, &words("node drain n2 --keep-pinned --dry-run")).expect(5, &["db-1", "--force"]);

    under_load(&cluster, || {
        let path = format!("/v1/operations/{}", cluster.run_ok("node drain n2 --keep-pinned").stdout.trim());
        smartnode_tests::poll::until("only the database and the jobs are left", || {
            let operation = cluster.get(0, &path)?;
            let phase = operation["phase"].as_str()?;
            let causes =
                ["db would lose its last ready replica", "report is still running", "migrate is still running"];
            (operation["moves"].as_array()?.len() == 3 && causes.iter().all(|it| phase.contains(it))).then_some(())
        });
        cluster.exec(0, "report-1", &["/bin/sh", "-c", "echo > /done"]);
        cluster.exec(0, "migrate-1", &["/bin/sh", "-c", "echo > /done"]);
        cluster.cli(1, &words("node drain n2 --keep-pinned --force --wait")).expect(0, &["pin is pinned"]);
    });
    assert_job_ran_once(&cluster);
    assert!(cluster.inspect(0, "migrate-1").is_some() && cluster.inspect(0, "migrate-2").is_none());
    assert_eq!(cluster.run_ok("machine list").stdout.matches(" n2 ").count(), 1);
}

#[test]
#[ignore = "needs root and namespaces"]
fn drain_resumes_once_the_daemon_that_ran_it_has_restarted() {
    let mut cluster = Cluster::new(2, "redrain");
    pack_image(&cluster);
    cluster.run_ok("node cordon n1");
    // A replica with a UDP port waits for its whole drain time.
    create_service(&cluster, "web --replicas 2 --network default --publish 8080:80/udp --update-drain 5m", 0);
    cluster.run_ok("node uncordon n1");
    let withdraw_replica = |cluster: &Cluster| {
        let path = format!("/v1/operations/{}", cluster.run_ok("node drain n2").stdout.trim());
        smartnode_tests::poll::until("the drain has withdrawn a replica", || {
            cluster.get(0, &path)?["phase"].as_str()?.contains("finishing its requests").then_some(())
        });
    };
    withdraw_replica(&cluster);
    cluster.restart(0);
    let is_ended = || cluster.log(1).contains("ended the eviction of an interrupted operation");
    smartnode_tests::poll::until_true("the drained node has returned the budget", is_ended);
    withdraw_replica(&cluster);
}
