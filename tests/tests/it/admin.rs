//! The admin port across nodes: resuming an event stream on another node, and remote access over TLS.
#![expect(clippy::disallowed_methods, reason = "drives real processes")]

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::mpsc;

use serde_json::Value;
use smartnode_tests::guards::KillOnDrop;
use smartnode_tests::{Cluster, poll};

/// An `events --follow` process on one host.
struct EventFollower {
    _child: KillOnDrop,
    events: mpsc::Receiver<Value>,
}

impl EventFollower {
    fn start(cluster: &Cluster, at: usize, since: Option<&str>) -> Self {
        let mut arguments = vec!["events", "--follow", "-o", "json", "--timeout", "1s"];
        arguments.extend(since.into_iter().flat_map(|cursor| ["--since", cursor]));
        let mut command = cluster.client(at, &arguments);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("a follower");
        let lines = BufReader::new(child.stdout.take().expect("its output")).lines();
        let (sender, events) = mpsc::channel();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let _ = sender.send(serde_json::from_str(&line).expect("an event"));
            }
        });
        EventFollower { _child: KillOnDrop(child), events }
    }

    /// Collects events until the one about tenant `last` arrives.
    fn read_until(&self, last: &str, received: &mut Vec<Value>) {
        poll::until_true(&format!("the event of {last}"), || {
            received.extend(self.events.try_iter());
            received.iter().any(|event| event["subject"] == last)
        });
    }
}

/// The ledger position and the subject of an event.
fn position(event: &Value) -> Option<(String, String)> {
    event["actor"].as_str()?;
    let cursor = event["cursor"].as_str()?.split('.').next()?.to_owned();
    Some((cursor, event["subject"].as_str()?.to_owned()))
}

fn last_cursor(received: &[Value]) -> String {
    received.last().and_then(|event| event["cursor"].as_str()).expect("a cursor").to_owned()
}

#[test]
#[ignore = "needs root and namespaces"]
fn event_stream_resumes_on_another_node() {
    let mut cluster = Cluster::new(3, "event");
    let create = |cluster: &Cluster, at: usize, name: &str| {
        let done = || matches!(cluster.cli(at, &["tenant", "create", name]).code, 0 | 5).then_some(());
        poll::until(&format!("tenant {name}"), done);
    };
    let mut received = Vec::new();
    let first = EventFollower::start(&cluster, 0, None);
    for number in 0..5 {
        create(&cluster, number % 3, &format!("a{number}"));
    }
    first.read_until("a4", &mut received);
    cluster.kill_daemon(0);
    // No client is connected during these events.
    for number in 0..5 {
        create(&cluster, 1, &format!("b{number}"));
    }
    drop(first);
    let second = EventFollower::start(&cluster, 1, Some(&last_cursor(&received)));
    create(&cluster, 2, "c0");
    second.read_until("c0", &mut received);
    // The same cursor works on the first node, too, once it is back.
    cluster.start_and_wait(0);
    let third = EventFollower::start(&cluster, 0, Some(&last_cursor(&received)));
    create(&cluster, 1, "d0");
    third.read_until("d0", &mut received);

    let streamed: Vec<_> = received.iter().filter_map(position).collect();
    let distinct: BTreeSet<_> = streamed.iter().map(|(cursor, _)| cursor).collect();
    assert_eq!(distinct.len(), streamed.len(), "duplicate event: {streamed:?}");
    let history = cluster.cli(2, &["events", "-o", "json"]).ok().stdout;
    let history: Vec<Value> = history.lines().map(|line| serde_json::from_str(line).expect("an event")).collect();
    let mut history: Vec<_> = history.iter().filter_map(position).collect();
    let end = history.iter().position(|(_, subject)| subject == "d0").expect("the last one");
    history.truncate(end + 1);
    let streamed: Vec<_> = streamed.into_iter().take_while(|(_, subject)| subject != "d0").collect();
    assert_eq!(streamed, history[..history.len() - 1], "the third node returns the same history");

    // Filter by tenant, then try an invalid cursor and one from an unknown epoch.
    let one = cluster.cli(1, &["events", "--tenant", "b3", "-o", "json"]).ok().stdout;
    assert_eq!(one.lines().count(), 1, "{one}");
    assert_eq!(cluster.cli(1, &["events", "--since", "nonsense"]).code, 1);
    cluster.cli(1, &["events", "--since", "ff-1"]).expect(1, &["ff-1", "epoch", "a cursor from this cluster"]);
    for kind in ["machine", "image"] {
        cluster.cli(1, &[kind, "list", "--tenant", "b3", "-o", "name"]).ok();
        cluster.cli(1, &[kind, "list", "--tenant", "nope"]).expect(3, &["tenant \"nope\" not found"]);
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn remote_admin_access_needs_tls_and_a_token() {
    let mut cluster = Cluster::with_hosts(2, "tls");
    let address = format!("{}:7421", cluster.lab.host(0).address);
    cluster.lab.start_daemon(0, &["init", "--admin-listen", &address]).expect("a daemon");
    cluster.wait_ready(0);
    let data = cluster.lab.host(0).data_dir.clone();
    let (ca, token) = (data.join("ca.pem"), data.join("admin.token"));
    let (ca, token, url) = (ca.to_str().unwrap(), token.to_str().unwrap(), format!("https://{address}"));
    let list_nodes =
        |flags: &[&str]| cluster.cli(1, &[&["node", "list", "-o", "name", "--admin", &url][..], flags].concat());

    assert_eq!(list_nodes(&["--ca", ca, "--token-file", token]).ok().stdout, "n1\n");
    let no_token = list_nodes(&["--ca", ca]);
    assert_eq!(no_token.code, 4, "{no_token:?}");
    assert!(no_token.stderr.contains("token"), "{no_token:?}");
    let no_ca = list_nodes(&["--token-file", token]);
    assert_eq!(no_ca.code, 2, "{no_ca:?}");
    cluster
        .cli(1, &["node", "list", "--admin", &format!("http://{address}"), "--token-file", token])
        .expect(1, &["refusing to send the token", "without TLS"]);

    // With the CA of another cluster, the client rejects the node before it sends the token.
    cluster.lab.start_daemon(1, &["init"]).expect("a daemon");
    cluster.wait_ready(1);
    let list_nodes =
        |flags: &[&str]| cluster.cli(1, &[&["node", "list", "-o", "name", "--admin", &url][..], flags].concat());
    let foreign = cluster.lab.host(1).data_dir.join("ca.pem");
    let refused = list_nodes(&["--ca", foreign.to_str().unwrap(), "--token-file", token]);
    assert!(refused.code == 4 && refused.stderr.contains("another cluster"), "{refused:?}");

    // Connections without a handshake do not block others, and are closed.
    let script = format!(
        "for i in $(seq 100); do exec {{fd}}<>/dev/tcp/{}/7421 || exit 3; done; echo open; \
         read -r -t 20 -u $fd; echo ended $?",
        cluster.lab.host(0).address
    );
    let mut idle = cluster.command_on(1, "/bin/bash");
    let mut idle = idle.args(["-c", &script]).stdout(Stdio::piped()).spawn().expect("bash");
    let mut lines = BufReader::new(idle.stdout.take().expect("its output")).lines();
    assert_eq!(lines.next().expect("a line").expect("text"), "open");
    list_nodes(&["--ca", ca, "--token-file", token]).ok();
    let open = cluster.run_on(0, "ss", &["-Htn", "state", "established", "sport = :7421"]).ok().stdout;
    assert!(open.lines().count() >= 100, "the request was served only after idle connections timed out: {open}");
    assert_eq!(lines.next().expect("a line").expect("text"), "ended 1", "a handshake is bounded in time");
    let _ = idle.wait();
}

#[test]
#[ignore = "needs root and namespaces"]
fn unit_install_supports_json_output() {
    let cluster = Cluster::with_hosts(1, "unit");
    let directory = cluster.path("units");
    std::fs::create_dir(&directory).expect("a directory");
    let unit = directory.join("smartnode.service");
    let run = |args: &[&str]| {
        let flags = ["--unit-dir", directory.to_str().unwrap(), "-o", "json"];
        cluster.cli(0, &[&["unit"], args, &flags].concat()).ok().json()
    };
    let dry_run = run(&["install", "--dry-run"]);
    assert!(dry_run["done"] == false && dry_run["text"].as_str().unwrap().contains("ExecStart="), "{dry_run}");
    let installed = run(&["install"]);
    assert!(installed["done"] == true && installed["unit"] == unit.to_str().unwrap() && unit.exists(), "{installed}");
    assert_eq!(run(&["uninstall"])["done"], true);
    assert_eq!(run(&["uninstall"])["message"], "no unit to remove");
}
