//! The machine lifecycle through the CLI, on every node.

use std::collections::BTreeSet;

use fabric::testing::scaled;
use smartnode_tests::guests::{BOOT_TIMEOUT, tiny_disk};
use smartnode_tests::machines::{COUNTER, HEARTBEAT, IDLE, IMAGE, is_running, owner, pid};
use smartnode_tests::shared::SharedCluster;
use smartnode_tests::{Cluster, http, poll};

#[test]
#[ignore = "needs root and namespaces"]
fn container_lifecycle_works_from_every_node() {
    let cluster = SharedCluster::attach();
    cluster.pack_image(0);
    let script = "echo hello from $NAME; echo trouble >&2; while :; do sleep 1; done";
    let created = cluster.create_machine(1, "web", &["--label", "tier=front", "--env", "NAME=web"], script);
    check_lifecycle(&cluster, &created, IMAGE, ("hello from web", "/kept"));
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn a_virtual_machine_lifecycle_works_from_every_node() {
    let cluster = Cluster::new(3, "vmlife");
    let flags = "--kind vm --memory 192MiB --disk 128MiB --label tier=front --wait --timeout 4m -o json";
    let created = cluster.run_ok(&format!("machine create web --image {} {flags}", tiny_disk().display())).json();
    check_lifecycle(&cluster, &created, "tiny", ("the guest is up", "/disk/kept"));
}

/// Exercises list, exec, logs, restart, stop, start and delete on the existing machine `web`. The machine must log
/// `greeting`, and `file` must be on persistent storage.
fn check_lifecycle(cluster: &Cluster, created: &serde_json::Value, image: &str, (greeting, file): (&str, &str)) {
    assert_eq!(created["status"]["state"], "running", "{created}");
    poll::within("the greeting is logged", scaled(BOOT_TIMEOUT), || {
        cluster.cli(0, &["machine", "logs", "web"]).stdout.find(greeting)
    });
    cluster.exec_in_guest(0, "web", "true");
    // Every node finds the machine by name and by label.
    for at in 0..3 {
        let (view, _) = cluster.wait_machine(at, "web", "runs", is_running);
        assert_eq!(view["id"], created["id"]);
        let args = ["machine", "list", "--label", "tier=front", "--state", "running", "-o", "name"];
        assert_eq!(cluster.cli(at, &args).ok().stdout, "web\n");
        assert_eq!(cluster.cli(at, &["machine", "list", "--label", "tier=back", "-o", "name"]).ok().stdout, "");
        let output = cluster.exec(at, "web", &["/bin/sh", "-c", "echo out; echo err >&2; exit 7"]);
        assert_eq!((output.code, output.stdout.as_str(), output.stderr.as_str()), (7, "out\n", "err\n"));
        let logs = cluster.cli(at, &["machine", "logs", "web"]).ok();
        assert!(logs.stdout.contains(greeting), "{logs:?}");
    }

    let node = owner(created).unwrap();
    let before = pid(created).unwrap();
    cluster.cli(2, &["machine", "restart", "web", "--wait"]).ok();
    let (again, _) = cluster.wait_running_on(0, "web", node);
    assert_ne!(pid(&again), Some(before));
    cluster.exec_in_guest(0, "web", &format!("echo kept > {file}"));
    cluster.cli(0, &["machine", "stop", "web", "--wait"]).ok();
    assert_eq!(cluster.supervisor_hosts(created["id"].as_str().unwrap()), Vec::<usize>::new());
    let stopped = cluster.exec(1, "web", &["/bin/true"]);
    assert_ne!(stopped.code, 0, "{stopped:?}");
    cluster.cli(1, &["machine", "start", "web", "--wait"]).ok();
    assert_eq!(cluster.exec_in_guest(2, "web", &format!("/bin/cat {file}")), "kept\n");

    let used = cluster.cli(0, &["image", "delete", image, "--yes"]);
    assert_eq!(used.code, 5, "{used:?}");
    assert!(used.stderr.contains(image) && used.stderr.contains("hint"), "{used:?}");
    cluster.cli(1, &["machine", "delete", "web", "--yes", "--wait"]).ok();
    let is_gone = |at| cluster.cli(at, &["machine", "inspect", "web"]).code == 3;
    assert!(is_gone(1));
    poll::until_true("another node reports the deletion", || is_gone(2));
    poll::until("no supervisor remains", || cluster.supervisor_hosts(created["id"].as_str()?).is_empty().then_some(()));
    cluster.cli(0, &["image", "delete", image, "--yes"]).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn errors_name_the_value_and_give_a_hint() {
    let cluster = Cluster::with_image(1, "refus");
    cluster.create_machine(0, "one", &[], IDLE);
    let create = |flags: &[&str]| cluster.cli(0, &[&["machine", "create"][..], flags].concat());
    let refused = |flags: &[&str], code: i32, expected: &[&str]| {
        let reply = create(flags);
        assert_eq!(reply.code, code, "{flags:?}: {reply:?}");
        for word in expected {
            assert!(reply.stderr.contains(word), "{flags:?}: no {word:?} in {reply:?}");
        }
    };
    refused(&["one", "--image", IMAGE], 5, &["one"]);
    refused(&["two", "--image", "none", "--pull", "never"], 3, &["none"]);
    refused(&["Two!", "--image", IMAGE], 1, &["Two!"]);
    refused(&["two", "--image", IMAGE, "--node", "n9"], 3, &["n9"]);
    refused(&["two", "--image", IMAGE, "--memory", "much"], 2, &["much"]);
    let unknown = cluster.cli(0, &["machine", "create", "two", "--image", IMAGE, "--tenant", "nobody"]);
    assert_eq!(unknown.code, 3, "{unknown:?}");
    for verb in ["inspect", "start", "stop", "restart", "logs"] {
        let reply = cluster.cli(0, &["machine", verb, "nothing"]);
        assert_eq!(reply.code, 3, "{verb}: {reply:?}");
        assert!(reply.stderr.contains("nothing"), "{reply:?}");
    }
    assert_eq!(cluster.cli(0, &["node", "inspect", "n9"]).code, 3);
    assert_eq!(cluster.cli(0, &["machine", "move", "one", "--to", "n9"]).code, 3);
    assert_eq!(cluster.cli(0, &["tenant", "delete", "default", "--yes"]).code, 5);

    // Request more memory than any node has. The error or wait reason must name the amount and the node.
    let huge = create(&["huge", "--image", IMAGE, "--memory", "900GiB"]);
    let expected = if huge.code == 0 {
        let waits = |machine: &serde_json::Value| machine["waiting"].is_string();
        let (machine, _) = cluster.wait_machine(0, "huge", "reports a waiting reason", waits);
        machine["waiting"].as_str().unwrap().to_owned()
    } else {
        huge.stderr
    };
    assert!(expected.contains("900.0 GiB") || expected.contains("900 GiB"), "{expected}");
    assert!(expected.contains("n1"), "{expected}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn label_update_honours_revision_and_idempotency_key() {
    let cluster = SharedCluster::attach();
    cluster.pack_image(0);
    cluster.create_machine(0, "one", &["--node", "n1"], IDLE);
    // Wait for the placement to be confirmed. After that, only user requests change the revision.
    cluster.wait_running_on(0, "one", 0);
    let socket = cluster.lab.host(0).admin_socket();
    let path = &format!("/v1/tenants/{}/machines/one", cluster.tenant());
    let view = http::request(&socket, "GET", path, &[], "");
    assert_eq!(view.status, 200, "{view:?}");
    let revision = view.json()["revision"].as_u64().unwrap();
    let matching = format!("If-Match: \"{revision}\"");
    let body = r#"{"labels":{"a":"1"}}"#;
    let first = http::request(&socket, "PATCH", path, &[&matching], body);
    assert_eq!(first.status, 200, "{first:?}");
    let second = http::request(&socket, "PATCH", path, &[&matching], r#"{"labels":{"a":"2"}}"#);
    assert_eq!(second.status, 412, "{second:?}");
    // A request repeated with the same key succeeds but is not executed again.
    let key = "Idempotency-Key: one-and-the-same";
    let once = http::request(&socket, "PATCH", path, &[key], r#"{"labels":{"a":"3"}}"#);
    let again = http::request(&socket, "PATCH", path, &[key], r#"{"labels":{"a":"3"}}"#);
    assert_eq!((once.status, again.status), (200, 200), "{again:?}");
    assert_eq!(once.json()["revision"], again.json()["revision"]);
}

/// Starts a move with an unachievable `--max-outage`, so that it stays in the sync phase, and cancels it through
/// another node.
fn cancel_move(cluster: &Cluster, name: &str, to: &str, (origin, other): (usize, usize)) {
    let before = cluster.inspect(origin, name).unwrap();
    let limited = ["machine", "move", name, "--to", to, "--max-outage", "51ms", "-o", "json"];
    let started = cluster.cli(origin, &limited).ok().json();
    let path = format!("/v1/operations/{}", started["id"].as_str().expect("an operation has an id"));
    poll::until("another node reports the sync phase", || {
        (cluster.get(other, &path)?["phase"] == "sync").then_some(())
    });
    cluster.cli(other, &["machine", "move", name, "--cancel"]).ok();
    let ended = || cluster.get(other, &path).filter(|operation| operation["state"] != "running");
    let (ended, _) = poll::until("the move ends", ended);
    assert_eq!(ended["state"], "cancelled", "{ended}");
    let after = cluster.inspect(origin, name).unwrap();
    assert_eq!((pid(&after), owner(&after)), (pid(&before), owner(&before)), "the machine kept running on the source");
    cluster.cli(other, &["machine", "move", name, "--cancel"]).expect(3, &["is not being moved"]);
    cluster.cli(other, &["machine", "move", name, "--max-outage", "1ms"]).expect(5, &["estimated downtime of"]);
}

#[test]
#[ignore = "needs root and namespaces"]
fn move_transfers_the_disk_and_resumes_the_machine() {
    let cluster = Cluster::with_image(3, "move");
    let created = cluster.create_machine(0, "count", &[], COUNTER);
    let (id, from) = (created["id"].as_str().unwrap().to_owned(), owner(&created).unwrap());
    let to = cluster.other_than(&[from]);
    cluster.exec(0, "count", &["/bin/dd", "if=/dev/urandom", "of=/blob", "bs=1048576", "count=8"]).ok();
    let last = *cluster.counter_values(0, "count").last().expect("the counter has a value");
    let sent_bytes = |at: usize| {
        let args = ["-s", "-j", "link", "show", "eth0"];
        cluster.run_on(at, "ip", &args).ok().json()[0]["stats64"]["tx"]["bytes"].as_u64().unwrap()
    };
    // The request goes to a node that is neither source nor destination.
    let third = cluster.other_than(&[from, to]);
    let name = format!("n{}", to + 1);
    let planned = cluster.cli(third, &["machine", "move", "count", "--to", &name, "--dry-run", "-o", "json"]).ok();
    let planned = &planned.json()["moves"][0];
    assert!(planned["transfer_bytes"].as_u64() >= Some(8 << 20) && planned["to"] == *name, "{planned}");
    assert!(planned["predicted_outage_ms"].is_u64() && planned["checks"].is_array(), "{planned}");
    cancel_move(&cluster, "count", &name, (third, to));
    let before = sent_bytes(from);
    cluster.cli(third, &["machine", "move", "count", "--to", &name, "--wait"]).ok();
    let bytes = sent_bytes(from) - before;
    assert!(bytes > 8 << 20, "only {bytes} bytes left the source");
    // The upper bound allows for sending the disk once, plus the image.
    assert!(bytes < 16 << 20, "{bytes} bytes left the source for a disk of 8 MiB");
    let (moved, _) = cluster.wait_running_on(third, "count", to);
    assert_eq!(moved["placement"]["fresh"], false, "{moved}");
    let measured = |machine: &serde_json::Value| machine["moves"][0]["outage_ms"].is_u64();
    cluster.wait_machine(third, "count", "reports its downtime", measured);
    cluster.expect_count_past(third, "count", last + 10);
    assert_eq!(cluster.expect_single_instance(third, "count"), to);
    poll::until_true("the source has cleaned up", || {
        !cluster.lab.host(from).data_dir.join("machines").join(&id).exists()
    });
    // Move the machine back.
    let last = *cluster.counter_values(0, "count").last().expect("the counter has a value");
    cluster.cli(0, &["machine", "move", "count", "--to", &format!("n{}", from + 1), "--wait"]).ok();
    cluster.expect_count_past(0, "count", last + 10);
}

/// Requests a move with an idempotency key and waits for it to finish. Returns the operation's id and state.
fn move_with_key(cluster: &Cluster, at: usize, key: &str, to: &str) -> (String, String) {
    let socket = cluster.lab.host(at).admin_socket();
    let path = "/v1/tenants/default/machines/count/move";
    let body = format!(r#"{{"to":"{to}"}}"#);
    let started = http::request(&socket, "POST", path, &[&format!("Idempotency-Key: {key}")], &body);
    assert_eq!(started.status, 202, "{started:?}");
    let id = started.json()["id"].as_str().expect("an operation has an id").to_owned();
    let state = || {
        let view: serde_json::Value =
            serde_json::from_str(&http::get(&socket, &format!("/v1/operations/{id}"))?).ok()?;
        let state = view["state"].as_str()?.to_owned();
        (state != "running").then_some(state)
    };
    let (state, _) = poll::until("the operation ends", state);
    (id, state)
}

#[test]
#[ignore = "needs root and namespaces"]
fn repeated_move_request_moves_the_machine_once() {
    let mut cluster = Cluster::with_image(3, "mvkey");
    let created = cluster.create_machine(0, "count", &[], COUNTER);
    let from = owner(&created).unwrap();
    let to = cluster.other_than(&[from]);
    let third = cluster.other_than(&[from, to]);
    let (target, source) = (format!("n{}", to + 1), format!("n{}", from + 1));
    let epoch = |cluster: &Cluster| cluster.inspect(to, "count").unwrap()["placement"]["epoch"].as_u64().unwrap();
    let before = epoch(&cluster);
    let done = "done".to_owned();
    let (first, state) = move_with_key(&cluster, third, "k", &target);
    assert_eq!(state, done);
    // Repeat the request through the old and the new owner.
    for at in [from, to] {
        assert_eq!(move_with_key(&cluster, at, "k", &target).1, done);
    }
    assert_eq!(move_with_key(&cluster, third, "k", &target).0, first, "the same node returns the same operation");
    cluster.restart(third);
    let (second, state) = move_with_key(&cluster, third, "k", &target);
    assert_eq!(state, done);
    assert_ne!(second, first, "a restart discards the operation");
    assert_eq!(epoch(&cluster), before + 1);
    assert_eq!(cluster.expect_single_instance(third, "count"), to);
    // A different idempotency key requests a new move.
    let another = ["machine", "move", "count", "--to", &target, "--idempotency-key", "l"];
    cluster.cli(third, &another).expect(5, &["already"]);
    cluster.cli(from, &["machine", "move", "count", "--to", &source, "--wait", "--idempotency-key", "m"]).ok();
    cluster.cli(to, &["machine", "move", "count", "--to", &target, "--wait", "--idempotency-key", "k"]).ok();
    assert_eq!((epoch(&cluster), cluster.expect_single_instance(to, "count")), (before + 2, from));
}

#[test]
#[ignore = "needs root and namespaces"]
fn move_can_be_followed_after_its_coordinator_dies() {
    let mut cluster = Cluster::with_image(3, "mvfol");
    let created = cluster.create_machine(0, "count", &[], COUNTER);
    let from = owner(&created).unwrap();
    let to = cluster.other_than(&[from]);
    let third = cluster.other_than(&[from, to]);
    cluster.exec(0, "count", &["/bin/dd", "if=/dev/urandom", "of=/blob", "bs=1048576", "count=64"]).ok();
    let target = format!("n{}", to + 1);
    let before = created["placement"]["epoch"].as_u64().unwrap();
    cluster.cli(third, &["machine", "move", "count", "--to", &target, "--idempotency-key", "k"]).ok();
    let moving =
        |machine: &serde_json::Value| machine["placement"]["moving_to"].is_string() || owner(machine) == Some(to);
    cluster.wait_machine(from, "count", "is being moved", moving);
    cluster.kill_daemon(third);
    for at in [from, to] {
        assert_eq!(move_with_key(&cluster, at, "k", &target).1, "done");
    }
    let placement = &cluster.inspect(from, "count").unwrap()["placement"];
    assert_eq!((placement["epoch"].as_u64(), placement["node"].as_str()), (Some(before + 1), Some(&*target)));
    cluster.start_and_wait(third);
    assert_eq!(move_with_key(&cluster, third, "k", &target).1, "done");
    assert_eq!(cluster.expect_single_instance(third, "count"), to);
}

#[test]
#[ignore = "needs root and namespaces"]
fn a_drained_node_is_empty_until_it_is_uncordoned() {
    let cluster = Cluster::with_image(3, "drain");
    let (drained, name) = (0, "n1".to_owned());
    let on_other_nodes = |verb: &str| {
        for other in ["n2", "n3"] {
            cluster.cli(0, &["node", verb, other]).ok();
        }
    };
    on_other_nodes("cordon");
    // Each machine reserves a quarter of a node's CPU.
    let offered = cluster.get(0, "/v1/nodes/n1").unwrap()["capacity"]["cpu_millis"].as_u64().unwrap();
    let cpu = format!("{}m", offered / 4);
    for name in ["a", "b", "c"] {
        cluster.create_machine(0, name, &["--exclusive", "--cpu", &cpu], HEARTBEAT);
    }
    on_other_nodes("undrain");
    let moves = |operation: &serde_json::Value| operation["moves"].as_array().map_or(0, Vec::len);
    assert_eq!(moves(&cluster.cli(1, &["node", "drain", &name, "--dry-run", "-o", "json"]).ok().json()), 3);
    let done = cluster.cli(1, &["node", "drain", &name, "--wait", "-o", "json"]).ok().json();
    assert!(moves(&done) == 3 && done["moves"][2]["outage_ms"].is_u64(), "{done}");
    for name in ["a", "b", "c"] {
        assert_ne!(cluster.expect_single_instance(1, name), drained);
    }
    let left = cluster.cli(0, &["machine", "list", "--node", &name, "-o", "name"]).ok().stdout;
    assert_eq!(left, "");
    let there =
        cluster.cli(0, &["machine", "create", "d", "--image", IMAGE, "--node", &name, "--", "/bin/sh", "-c", IDLE]);
    let output = || format!("{}{:?}", there.stderr, cluster.inspect(0, "d"));
    if there.code == 0 {
        let waits = |machine: &serde_json::Value| machine["waiting"].is_string();
        cluster.wait_machine(0, "d", "waits for the cordon to end", waits);
    }
    assert!(output().contains("cordon") || output().contains("drain"), "{}", output());
    cluster.cli(2, &["node", "uncordon", &name]).ok();
    if there.code == 0 {
        cluster.wait_running_on(0, "d", drained);
    }
    // The machines are now on two nodes. Balancing spreads them over all three, and a second run moves nothing.
    let balance = || moves(&cluster.cli(1, &["node", "balance", "--wait", "-o", "json"]).ok().json());
    assert_ne!(balance(), 0);
    let owners = || BTreeSet::from(["a", "b", "c"].map(|name| cluster.expect_single_instance(1, name)));
    assert_eq!((owners().len(), balance()), (3, 0));
    // Unbalance the nodes manually, then check that automatic balancing corrects it.
    let there = format!("n{}", cluster.expect_single_instance(1, "b") + 1);
    cluster.cli(0, &["machine", "move", "a", "--to", &there, "--wait"]).ok();
    cluster.cli(2, &["node", "balance", "--auto", "1s"]).ok();
    assert!(cluster.cli(2, &["status"]).ok().stdout.contains("balancing automatic"));
    poll::until_true("the nodes are balanced", || owners().len() == 3);
    let events = cluster.cli(1, &["events"]).ok().stdout;
    assert!(events.contains("to balance the nodes"), "{events}");
}
