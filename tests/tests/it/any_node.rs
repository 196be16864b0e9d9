//! Every node's admin port serves every operation, whatever the node's role.
#![expect(clippy::disallowed_methods, reason = "writes a compose project")]

use serde_json::{Value, json};
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, http, poll};

/// Five voters, two learners and a node outside Raft come first.
const WORKER: usize = 8;
const LISTEN: &str = "--admin-listen 0.0.0.0:7421";

/// A remote client with curl, which verifies that it talks to a voter.
struct Remote<'a> {
    cluster: &'a Cluster,
    token: String,
}

impl Remote<'_> {
    /// Creates an operator token.
    fn new(cluster: &Cluster) -> Remote<'_> {
        let created = cluster.run_ok("token create --api --role operator -o json").json();
        Remote { cluster, token: created["token"].as_str().expect("a token").to_owned() }
    }

    /// Returns the status of the response.
    fn send(&self, at: usize, method: &str, target: &str, body: &str) -> u16 {
        let ca = self.cluster.lab.host(0).data_dir.join("ca.pem");
        let line = format!(
            "-s --noproxy * --max-time 60 -o /dev/null -w %{{http_code}} --cacert {} --connect-to ::{}:7421 -X {method} \
             https://voter.role.smartnode{target}",
            ca.display(),
            self.cluster.lab.host(at).address,
        );
        let authorization = format!("Authorization: Bearer {}", self.token);
        let mut arguments = words(&line);
        arguments.extend(["-H", &authorization]);
        if method != "GET" {
            arguments.extend(["-H", "Content-Type: application/json", "-d", body]);
        }
        self.cluster.run_on(0, "curl", &arguments).stdout.parse().unwrap_or(0)
    }
}

/// Starts the cluster. Also returns a voter, a learner, the node outside Raft and the worker.
fn start() -> (Cluster, [usize; 4]) {
    let mut cluster = Cluster::with_hosts(WORKER + 1, "anynode");
    cluster.lab.start_daemon(0, &words(&format!("init {LISTEN}"))).unwrap();
    cluster.wait_ready(0);
    let voter_token = cluster.create_token(WORKER as u32 - 1);
    let worker_token = cluster.run_ok("token create --role worker -o json").json();
    let peer = cluster.lab.host(0).address;
    for at in 1..=WORKER {
        let token = if at == WORKER { worker_token["token"].as_str().unwrap() } else { voter_token.as_str() };
        cluster.lab.start_daemon(at, &words(&format!("join {peer}:7420 --token {token} {LISTEN}"))).unwrap();
        cluster.wait_ready(at);
    }
    for at in 0..WORKER {
        cluster.wait_alive(at, WORKER + 1);
    }
    let (nodes, _) = poll::until("five voters, two learners and a node outside Raft", || {
        let role = |at| Some(cluster.get(at, "/v1/status")?["raft"].as_str()?.to_owned());
        let roles: Vec<String> = (0..WORKER).map(role).collect::<Option<_>>()?;
        let count = |name: &str| roles.iter().filter(|role| *role == name).count();
        let find = |name: &str| roles.iter().position(|role| role == name);
        let nodes = [find("voter")?, find("standby")?, find("spare")?, WORKER];
        (count("standby") == 2 && count("spare") == 1).then_some(nodes)
    });
    (cluster, nodes)
}

/// The method and target of one harmless request per operation: a dry run on missing resources, without following.
fn requests(document: &Value) -> Vec<(String, String)> {
    let mut requests = Vec::new();
    // These operations control the node that receives them.
    for (template, item) in document["paths"].as_object().unwrap().iter().filter(|it| !it.0.starts_with("/v1/self/")) {
        let segments = template.split('/').map(|segment| match segment {
            "{tenant}" => "default",
            _ if segment.starts_with('{') => "missing",
            _ => segment,
        });
        let path = segments.collect::<Vec<_>>().join("/");
        for (method, operation) in item.as_object().unwrap() {
            let has =
                |name: &str| operation["parameters"].as_array().into_iter().flatten().any(|it| it["name"] == name);
            let query = match (has("dry_run"), has("follow")) {
                (true, _) => "?dry_run=true",
                (false, true) => "?follow=false",
                (false, false) => "",
            };
            requests.push((method.to_uppercase(), format!("{path}{query}")));
        }
    }
    requests
}

/// Runs the CLI on the first host against the worker's address.
fn cli_through_worker(remote: &Remote<'_>, line: &str) -> CommandOutput {
    let cluster = remote.cluster;
    let (address, ca) = (cluster.lab.host(WORKER).address, cluster.lab.host(0).data_dir.join("ca.pem"));
    let mut file = tempfile::NamedTempFile::new().unwrap();
    std::io::Write::write_all(&mut file, remote.token.as_bytes()).unwrap();
    let options =
        format!("--admin https://{address}:7421 --ca {} --token-file {}", ca.display(), file.path().display());
    cluster.cli(0, &words(&format!("{options} {line}")))
}

/// A client that does not ask for a voter reaches a worker or witness itself.
fn check_worker_itself(cluster: &Cluster, at: usize, token: &str) {
    let host = cluster.lab.host(at);
    let status = |path: &str, token: &str| {
        let line = format!("-sk --noproxy * -o /dev/null -w %{{http_code}} https://{}:7421{path}", host.address);
        let authorization = format!("Authorization: Bearer {token}");
        let mut arguments = words(&line);
        arguments.extend(["-H", &authorization]);
        cluster.run_on(0, "curl", &arguments).stdout
    };
    let token_file = host.data_dir.join("admin.token").display().to_string();
    let own = cluster.run_on(0, "cat", &[&token_file]).stdout;
    for (path, expected) in
        [("/healthz", "200"), ("/metrics", "200"), ("/readyz?local=true", "200"), ("/readyz", "503")]
    {
        assert_eq!(status(path, own.trim()), expected, "{path}");
    }
    assert!(http::get(&host.admin_socket(), "/readyz").is_some());
    // More than the limit of failed attempts.
    (0..12).for_each(|_| assert_eq!(status("/v1/whoami", token), "421"));
}

/// A deployment calls the API in-process, so its steps must work without the cluster's keys.
fn check_deployment_with_secret(cluster: &Cluster, at: usize) {
    cluster.pack_image(at);
    let command = format!("cat /run/secrets/word; {IDLE}");
    let web = json!({ "image": IMAGE, "command": ["/bin/sh", "-c", command], "secrets": ["word"] });
    let file = json!({ "name": "shop", "services": { "web": web }, "secrets": { "word": { "file": "word" } } });
    let path = cluster.path("compose.yaml");
    std::fs::write(&path, file.to_string()).unwrap();
    std::fs::write(cluster.path("word"), "hunter2\n").unwrap();
    let path = path.to_str().unwrap();
    cluster.cli(at, &["up", "--file", path, "--wait", "--stable-for=0s"]).ok();
    let logs = || cluster.cli(at, &["logs", "--file", path, "web"]).stdout;
    poll::until_true("the service has read its secret", || logs().contains("hunter2"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn every_operation_works_on_a_node_of_each_role() {
    let (cluster, nodes) = start();
    let [voter, _, outside, _] = nodes;
    let remote = Remote::new(&cluster);
    for at in nodes {
        poll::until_true("the node is ready for remote clients", || remote.send(at, "GET", "/readyz", "") == 200);
    }
    for at in nodes.into_iter().cycle().take(12) {
        assert_eq!(Remote::new(&cluster).send(at, "GET", "/v1/whoami", ""), 200, "a new token on n{}", at + 1);
    }

    let requests = requests(&cluster.get(0, "/v1/openapi.json").unwrap());
    assert!(requests.len() > 200, "{requests:?}");
    let mut differences = Vec::new();
    for (method, target) in requests {
        let statuses = nodes.map(|at| remote.send(at, &method, &target, "{}"));
        if statuses.iter().any(|status| *status != statuses[0] || matches!(*status, 0 | 401 | 500)) {
            differences.push(format!("{method} {target}: {statuses:?}"));
        }
    }
    assert!(differences.is_empty(), "voter, learner, outside Raft, worker: {differences:#?}");

    // These writes reach the code that needs a key.
    let sink = format!(r#"{{"address": "http://{}:9/"}}"#, cluster.lab.host(0).address);
    for at in nodes {
        assert_eq!(remote.send(at, "PUT", &format!("/v1/sinks/sink-{at}"), &sink), 200, "n{}", at + 1);
        let path = format!("/v1/tenants/default/registries/r{at}.invalid");
        assert_eq!(remote.send(at, "PUT", &path, r#"{"user": "ann", "password": "secret"}"#), 204, "n{}", at + 1);
    }

    cli_through_worker(&remote, "tenant create acme").ok();
    assert_eq!(remote.send(WORKER, "POST", "/v1/self/leave?dry_run=true", "{}"), 403);
    check_worker_itself(&cluster, WORKER, &remote.token);
    check_deployment_with_secret(&cluster, outside);

    let drain = http::request(&cluster.lab.host(voter).admin_socket(), "POST", "/v1/nodes/n9/drain", &[], "{}").json();
    poll::until("another node lists the operation", || {
        let list = cluster.get(outside, "/v1/operations")?;
        list["items"].as_array()?.iter().any(|operation| operation["id"] == drain["id"]).then_some(())
    });
}

#[test]
#[ignore = "needs root and namespaces"]
fn witness_passes_connections_and_refers_other_clients() {
    const WITNESS: usize = 2;
    let mut cluster = Cluster::with_hosts(3, "anywitn");
    // Only the first voter accepts remote clients.
    cluster.lab.start_daemon(0, &words(&format!("init {LISTEN} --admin-name api.example.org"))).unwrap();
    cluster.wait_ready(0);
    let token = cluster.create_token(1);
    cluster.join(1, &token);
    cluster.wait_members(2);
    let created = cluster.run_ok("token create --role witness -o json").json();
    let (peer, token) = (cluster.lab.host(0).address, created["token"].as_str().unwrap());
    cluster.lab.start_daemon(WITNESS, &words(&format!("join {peer}:7420 --token {token} {LISTEN}"))).unwrap();
    cluster.wait_tolerance(0);

    let remote = Remote::new(&cluster);
    poll::until_true("the witness passes a connection", || remote.send(WITNESS, "GET", "/v1/whoami", "") == 200);
    assert_eq!(remote.send(WITNESS, "POST", "/v1/tenants", r#"{"name": "acme"}"#), 201);
    poll::until_true("the audit log marks the address", || {
        cluster.run_ok("audit export").stdout.contains(" from unverified ")
    });
    check_worker_itself(&cluster, WITNESS, &remote.token);

    let address = cluster.lab.host(WITNESS).address;
    for (path, status) in [("/", "307"), ("/v1/login", "421")] {
        let line = format!("-sk --noproxy * -o /dev/null -D - https://{address}:7421{path}");
        poll::until_true("the witness refers the client to the published name", || {
            let head = cluster.run_on(0, "curl", &words(&line)).stdout;
            head.starts_with(&format!("HTTP/1.1 {status}"))
                && head.contains(&format!("location: https://api.example.org:7421{path}\r\n"))
        });
    }
}
