//! Services keep the requested number of machines, updates do not affect clients, and a job runs once.

use std::io;
use std::net::SocketAddr;

use serde_json::Value;
use smartnode_lab::external_client::REQUEST;
use smartnode_tests::{Cluster, CommandOutput, http, poll, smartnode};

fn get_service(cluster: &Cluster, name: &str) -> Option<Value> {
    cluster.get(0, &format!("/v1/tenants/default/services/{name}"))
}

/// Nodes of a service's ready machines, one entry for each machine.
fn ready_nodes(service: &Value) -> Vec<&str> {
    let machines = service["machines"].as_array().into_iter().flatten().filter(|machine| machine["ready"] == true);
    let mut nodes: Vec<&str> = machines.filter_map(|machine| machine["node"].as_str()).collect();
    nodes.sort_unstable();
    nodes
}

/// Sends one request to a published port.
pub(crate) fn probe(address: SocketAddr) -> io::Result<()> {
    let text = http::exchange(address, REQUEST, 2, 6)?;
    if text.starts_with("HTTP/1.1 200 ") { Ok(()) } else { Err(io::Error::other(format!("{text:?}"))) }
}

/// Updates the service while a client repeats requests, all of which must succeed.
fn update_under_load(cluster: &Cluster, flags: &[&str]) -> CommandOutput {
    let args = [&["service", "update", "web", "--wait"][..], flags].concat();
    let address = SocketAddr::new(cluster.lab.host(0).address, 8080);
    cluster.cli_without_downtime(&args, || probe(address))
}

#[test]
#[ignore = "needs root and namespaces"]
fn service_keeps_replicas_through_updates_and_node_loss() {
    let mut cluster = Cluster::new(3, "serve");
    let binary = smartnode().display().to_string();
    cluster.cli(0, &["image", "from-host", "counter", &binary, "/bin/sh"]).ok();
    // The image contains the unoptimized binary, whose transfer can outlast the deadline of a rollout.
    cluster.run_ok("image prefetch counter --wait --timeout 10m");
    let image = ["--image", "counter", "--network", "none"];
    let job = ["--schedule", "* * * * *", "--", "/bin/sh", "-c", "echo ran"];
    cluster.cli(1, &[&["service", "create", "tick"][..], &image, &job].concat()).ok();

    let head = ["service", "create", "web", "--replicas", "3", "--publish", "8080:80"];
    let policy = ["--update-monitor", "1s", "--update-drain", "2s", "--wait", "-o", "json"];
    let rest = ["--", &binary, "counter-server", "--port", "80", "--file", "/dev/shm/count"];
    let created = cluster.cli(0, &[&head[..], &image, &policy, &rest].concat()).ok().json();
    assert_eq!(ready_nodes(&created), ["n1", "n2", "n3"], "{created}");
    let create = |kind, name| cluster.cli(0, &[kind, "create", name, "--image", "counter"]);
    create("machine", "web").expect(5, &["already used by service web", "another name"]);
    create("service", "web-1").expect(5, &["already used by machine web-1", "smartnode machine delete web-1"]);

    update_under_load(&cluster, &["-e", "VERSION=2"]).ok();
    let second = get_service(&cluster, "web").expect("the resource exists");
    let is_new = |machine: &Value| machine["template"] == 2 || machine["leaving"] == true;
    assert!(second["machines"].as_array().unwrap().iter().all(is_new), "{second}");

    let bad = update_under_load(&cluster, &["--", "/bin/sh", "-c", "echo no luck; exit 3"]);
    bad.expect(5, &["was rolled back"]);
    let rolled_back = get_service(&cluster, "web").expect("the resource exists");
    assert_eq!(
        (&rolled_back["template"], &rolled_back["spec"]["machine"]["command"][1]),
        (&2.into(), &"counter-server".into())
    );

    let cli = format!("{binary} --admin ${{SMARTNODE_SERVICE%/v1/*}} --token-file /run/secrets/smartnode-token");
    // The server counts each scrape of its metric as a request, so the metric rises without any client.
    let scale = "service scale own=2..3 --metric requests=1";
    let script = format!("{cli} {scale}; exec {binary} counter-server --port 80 --file /dev/shm/count");
    cluster.cli(0, &["service", "create", "own", "--api", "--image", "counter", "--", "/bin/sh", "-c", &script]).ok();
    let has_grown = |ready: u64| get_service(&cluster, "own").filter(|own| own["ready"].as_u64() >= Some(ready));
    poll::until("a service has scaled itself", || has_grown(2));

    let has_run = || get_service(&cluster, "tick").filter(|job| job["runs"][0]["ended_ms"].is_u64());
    let (job, _) = poll::until("the job has run", has_run);
    let runs = job["runs"].as_array().unwrap();
    assert!(runs.iter().all(|run| run["failure"].is_null() && run["tries"].as_u64() <= Some(1)), "{job}");
    assert!(runs.windows(2).all(|pair| pair[0]["due_ms"].as_u64() < pair[1]["due_ms"].as_u64()), "{job}");

    let (own, _) = poll::until("the service has grown by its metric", || {
        has_grown(3).filter(|own| own["metric"]["average"].as_f64() > Some(1.0))
    });
    assert_eq!(own["metric"]["target"], 1, "{own}");

    cluster.kill_host(2);
    poll::until("three replicas are ready again", || {
        let service = get_service(&cluster, "web")?;
        let nodes = ready_nodes(&service);
        (nodes.len() == 3 && !nodes.contains(&"n3")).then_some(())
    });
}
