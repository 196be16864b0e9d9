//! Remote users log in with only a token, and get no more access than it grants.

use std::io::{Read, Write};
use std::process::{Command, Stdio};

use serde_json::Value;
use smartnode_tests::machines::IDLE;
use smartnode_tests::{Cluster, CommandOutput, poll, smartnode};

/// A node with a remotely reachable admin port and the tenants acme and other, plus a second host without a daemon.
fn remote_setup(tag: &str) -> Cluster {
    let mut cluster = Cluster::with_hosts(2, tag);
    let address = format!("{}:7421", cluster.lab.host(0).address);
    cluster.lab.start_daemon(0, &["init", "--admin-listen", &address]).expect("a daemon");
    cluster.wait_ready(0);
    for tenant in ["acme", "other"] {
        cluster.cli(0, &["tenant", "create", tenant]).ok();
        let args = ["--tenant", tenant, "image", "from-host", "base", "/bin/sh", "/bin/sleep", "/bin/cat"];
        cluster.cli(0, &args).ok();
        cluster.cli(0, &[&["--tenant", tenant][..], &create_args("first")].concat()).ok();
    }
    cluster
}

fn create_args(name: &str) -> Vec<&str> {
    let head = ["machine", "create", name, "--image", "base", "--network", "none", "--wait"];
    [&head[..], &["--", "/bin/sh", "-c", IDLE]].concat()
}

/// Creates an API token and returns the JSON response.
fn create_api_token(cluster: &Cluster, flags: &[&str]) -> Value {
    cluster.cli(0, &[&["token", "create", "--api", "-o", "json"][..], flags].concat()).ok().json()
}

/// Name of the CLI context in which the login is saved.
const CONTEXT: &str = "far";

/// Prepares a command on the host without a daemon, using only the saved login. The context is explicit, so that no
/// command can reach a real node on the test machine.
fn remote_command(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = cluster.command_on(1, &smartnode().display().to_string());
    command.env("XDG_CONFIG_HOME", cluster.path("home")).env("SMARTNODE_CONTEXT", CONTEXT).args(arguments);
    command
}

fn run_remote(cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
    CommandOutput::from_output(&remote_command(cluster, arguments).stdin(Stdio::null()).output().expect("the CLI runs"))
}

/// Runs the login command from the `created` token response, with `secret` on stdin.
fn log_in(cluster: &Cluster, created: &Value, secret: &str) -> CommandOutput {
    let args = created["login"].as_str().expect("a command").split(' ').skip(1);
    run_with_token(remote_command(cluster, &args.chain(["--name", CONTEXT]).collect::<Vec<_>>()), secret)
}

/// Runs a command that reads a token from its input.
fn run_with_token(mut command: Command, secret: &str) -> CommandOutput {
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the CLI runs");
    // Ignore write errors: a command that has already failed does not read its input.
    let _ = child.stdin.take().expect("its input").write_all(format!("{secret}\n").as_bytes());
    let reply = CommandOutput::from_output(&child.wait_with_output().expect("the process exits"));
    assert!(!reply.stdout.contains(secret) && !reply.stderr.contains(secret), "a token is never printed: {reply:?}");
    reply
}

#[test]
#[ignore = "needs root and namespaces"]
fn remote_member_works_within_its_token_permissions() {
    let cluster = remote_setup("people");
    let created = create_api_token(&cluster, &["--tenant", "acme", "--role", "member", "--name", "day"]);
    let secret = created["token"].as_str().expect("a token");
    log_in(&cluster, &created, secret).expect(0, &["logged in", "in tenant acme"]);

    run_remote(&cluster, &create_args("web")).ok();
    let list = run_remote(&cluster, &["machine", "list", "-o", "json"]).ok();
    let names: Vec<Value> = list.json()["items"].as_array().unwrap().iter().map(|item| item["name"].clone()).collect();
    assert_eq!(names, ["first", "web"]);
    let address = cluster.lab.host(0).address.to_string();
    assert!(
        !list.stdout.contains("\"n1\"") && !list.stdout.contains(&address),
        "nodes are hidden from tenants: {list:?}"
    );
    assert_eq!(run_remote(&cluster, &["exec", "web", "--", "/bin/sh", "-c", "echo inside"]).ok().stdout, "inside\n");
    let service = ["service", "create", "api", "--image", "base", "--network", "none", "--wait"];
    run_remote(&cluster, &[&service[..], &["--", "/bin/sh", "-c", IDLE]].concat()).ok();
    run_remote(&cluster, &["service", "scale", "api=2"]).ok();
    poll::until_true("the service has grown", || {
        let api = run_remote(&cluster, &["service", "inspect", "api", "-o", "json"]).ok().json();
        api["ready"] == 2
    });

    for (line, code) in [
        ("can-i exec machine/web", 0),
        ("can-i drain node", 4),
        ("status", 0),
        ("status --wait-tolerance 0", 4),
        ("node list", 4),
        ("token create", 4),
        ("token create --api --role viewer", 4),
        ("member add eve --role admin", 4),
        ("tenant create more --parent acme", 4),
        ("tenant update acme --machines none", 4),
        ("image from-host shadow /etc/shadow", 4),
        ("machine create tied --image base --network none --node n1", 4),
        ("--tenant other machine list", 3),
        ("--tenant other exec first -- /bin/sh", 3),
        ("--tenant other machine delete first --yes", 3),
    ] {
        let reply = run_remote(&cluster, &line.split(' ').collect::<Vec<_>>());
        assert_eq!(reply.code, code, "{line}: {reply:?}");
    }
    let refusal =
        |tenant: &str| run_remote(&cluster, &["--tenant", tenant, "machine", "list"]).stderr.replace(tenant, "");
    assert_eq!(refusal("other"), refusal("nobody"), "another tenant must appear not to exist");

    let events = cluster.cli(0, &["events", "--tenant", "acme", "-o", "json"]).ok().stdout;
    let id = created["id"].as_str().expect("an id");
    assert!(events.contains(&format!("token acme/{id} (day)")) && !events.contains(secret), "{events}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn revoked_or_expired_token_is_rejected_and_ends_sessions() {
    let mut cluster = remote_setup("over");
    cluster.cli(0, &["--tenant", "acme", "member", "add", "anna", "--role", "member"]).ok();
    let anna_token = || create_api_token(&cluster, &["--tenant", "acme", "--member", "anna"]);
    let secret = |created: &Value| created["token"].as_str().expect("a token").to_owned();

    let created = anna_token();
    log_in(&cluster, &created, &secret(&created)).expect(0, &["member acme/anna"]);
    let mut shell = remote_command(&cluster, &["exec", "-i", "first", "--", "/bin/cat"]);
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("a shell");
    shell.stdin.as_mut().expect("its input").write_all(b"hello\n").expect("write to stdin");
    let mut echo = [0; 6];
    shell.stdout.as_mut().expect("its output").read_exact(&mut echo).expect("the server responds");
    assert_eq!(&echo, b"hello\n");
    cluster.cli(0, &["token", "revoke", created["id"].as_str().expect("an id")]).ok();
    poll::until("the open shell ends", || shell.try_wait().expect("a child"));
    let _ = shell.wait();
    run_remote(&cluster, &["machine", "list"]).expect(4, &["revoked"]);

    let second = anna_token();
    log_in(&cluster, &second, &secret(&second)).ok();
    cluster.cli(0, &["--tenant", "acme", "member", "remove", "anna", "--yes"]).ok();
    run_remote(&cluster, &["whoami"]).expect(4, &["revoked"]);

    let short = create_api_token(&cluster, &["--tenant", "acme", "--role", "viewer", "--ttl", "1s"]);
    poll::until_true("the token expires", || log_in(&cluster, &short, &secret(&short)).stderr.contains("has expired"));
    let elsewhere = create_api_token(&cluster, &["--tenant", "acme", "--role", "viewer", "--from", "203.0.113.0/24"]);
    log_in(&cluster, &elsewhere, &secret(&elsewhere)).expect(4, &["is not accepted from 10.77.0.2"]);
    let join = cluster.create_token(1);
    log_in(&cluster, &short, &join).expect(4, &["join token"]);
    let mut forged = secret(&elsewhere);
    let last = forged.pop().expect("a character");
    forged.push(if last == 'a' { 'b' } else { 'a' });
    log_in(&cluster, &short, &forged).expect(4, &["invalid API token"]);

    // Start a separate cluster on the second host, to get a token from a different cluster.
    cluster.lab.start_daemon(1, &["init"]).expect("a daemon");
    cluster.wait_ready(1);
    let foreign = cluster.cli(1, &["token", "create", "--api", "--role", "operator", "-o", "json"]).ok().json();
    log_in(&cluster, &short, &secret(&foreign)).expect(4, &["a different cluster"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn spare_node_honours_tokens_and_revocations() {
    let cluster = Cluster::new(6, "spares");
    let (spare, _) = poll::until("one node is outside Raft", || {
        let status = cluster.get(0, "/v1/status")?;
        let members = ["voters", "standbys"].map(|key| status[key].as_array().map(Vec::len));
        let nodes = cluster.get(0, "/v1/nodes")?;
        let spare = nodes["items"].as_array()?.iter().position(|node| node["gossip"]["raft"] == "spare");
        spare.filter(|_| members == [Some(3), Some(2)])
    });
    let created = create_api_token(&cluster, &["--role", "auditor"]);
    let secret = created["token"].as_str().expect("a token");
    let whoami = || run_with_token(cluster.client(spare, &["whoami", "--token-file", "-"]), secret);
    poll::until_true("the node accepts the new token", || whoami().code == 0);
    cluster.cli(0, &["token", "revoke", created["id"].as_str().expect("an id")]).ok();
    poll::until_true("the node rejects the revoked token", || whoami().code == 4);
}
