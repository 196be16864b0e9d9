//! Long-lived streams: followed logs, exec sessions and port forwards. They end with their client and do not affect the
//! cluster's own traffic.

#![expect(clippy::disallowed_methods, reason = "looks at processes")]

use std::fs;
use std::io::Read;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use fabric::testing::deadline;
use smartnode_tests::machines::{IDLE, IMAGE};
use smartnode_tests::{Cluster, http, poll};

/// Maximum concurrent streams from one node to another (`fabric::limits::STREAMS_OPEN_MAX`). A single tenant may use
/// half of them.
const STREAM_SLOTS: usize = 192;

/// Opens a stream to a tenant's machine `quiet`. Returns the connection and the response status.
fn open_stream(socket: &Path, tenant: &str, verb: &str, endpoint: &str) -> (UnixStream, String) {
    let line = format!("{verb} /v1/tenants/{tenant}/machines/quiet/{endpoint} HTTP/1.1");
    let upgrade = "Connection: upgrade\r\nUpgrade: smartnode-stream";
    let mut stream = http::open(socket, &format!("{line}\r\nHost: localhost\r\n{upgrade}\r\n\r\n"));
    stream.set_read_timeout(Some(deadline())).expect("set the timeout");
    let mut status = [0; 12];
    stream.read_exact(&mut status).expect("a response");
    (stream, String::from_utf8_lossy(&status[9..]).into_owned())
}

fn follow_logs(socket: &Path, tenant: &str) -> (UnixStream, String) {
    open_stream(socket, tenant, "GET", "logs?follow=true")
}

#[test]
#[ignore = "needs root and namespaces"]
fn log_followers_release_slots_and_cannot_starve_others() {
    let cluster = Cluster::with_image(3, "follow");
    cluster.create_machine(0, "quiet", &["--node", "n2"], IDLE);
    cluster.cli(0, &["tenant", "create", "calm"]).ok();
    cluster.cli(0, &["--tenant", "calm", "image", "from-host", IMAGE, "/bin/sh", "/bin/sleep"]).ok();
    let create =
        ["--tenant", "calm", "machine", "create", "quiet", "--image", IMAGE, "--node", "n2", "--network", "none"];
    cluster.cli(0, &[&create[..], &["--wait", "--", "/bin/sh", "-c", IDLE]].concat()).ok();
    let socket = cluster.lab.host(0).admin_socket();
    for round in 0..3 {
        poll::until_true(&format!("followers are served in round {round}"), || {
            let followers: Vec<_> = (0..STREAM_SLOTS * 3 / 8).map(|_| follow_logs(&socket, "default")).collect();
            followers.iter().all(|(_, status)| status == "200")
        });
    }

    let mut held = vec![];
    poll::until("a tenant is limited to half of the stream slots", || {
        let (stream, status) = follow_logs(&socket, "default");
        if status == "200" {
            held.push(stream);
            return None;
        }
        (status == "429" && held.len() == STREAM_SLOTS / 2).then_some(())
    });
    cluster.exec(0, "quiet", &["/bin/true"]).expect(7, &["too many open streams", "hint"]);
    assert_eq!(open_stream(&socket, "default", "POST", "forward?port=80").1, "429");
    assert_eq!(follow_logs(&socket, "calm").1, "200", "another tenant is served");
    // The clients' node and the machine's node both still handle API requests and Raft.
    for at in 0..2 {
        let status = cluster.cli(at, &["status", "-o", "json"]).ok().json();
        assert_eq!(status["tolerance"], 1, "{status}");
        cluster.create_machine(at, &format!("new{at}"), &[], IDLE);
    }
    drop(held);
    poll::until_true("exec works again", || cluster.exec(0, "quiet", &["/bin/sh", "-c", "true"]).code == 0);
}

/// Whether a process with exactly this command line runs on this host.
fn process_exists(command_line: &str) -> bool {
    let wanted = command_line.replace(' ', "\0") + "\0";
    let processes = fs::read_dir("/proc").expect("processes").flatten();
    processes
        .map(|entry| entry.path().join("cmdline"))
        .any(|path| fs::read_to_string(path).is_ok_and(|actual| actual == wanted))
}

/// Bytes that a process has read so far.
fn bytes_read(pid: u32) -> u64 {
    let counts = fs::read_to_string(format!("/proc/{pid}/io")).expect("its counts");
    counts.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).expect("a number")
}

#[test]
#[ignore = "needs root and namespaces"]
fn killed_client_ends_exec_despite_blocked_stdin() {
    let cluster = Cluster::with_image(2, "deaf");
    cluster.create_machine(0, "busy", &["--node", "n2"], IDLE);
    // Run the exec first through another node, then through the machine's own node.
    for at in 0..2 {
        let seconds = format!("77{at}77");
        let args = ["machine", "exec", "busy", "--", "/bin/sleep", &seconds];
        let zeroes = fs::File::open("/dev/zero").expect("zeroes");
        let mut client = cluster.client(at, &args).stdin(zeroes).spawn().expect("the CLI");
        let command_line = format!("/bin/sleep {seconds}");
        poll::until_true("run the command", || process_exists(&command_line));
        let mut before = 0;
        poll::until_every(
            Duration::from_millis(500),
            deadline(),
            || {
                let now = bytes_read(client.id());
                (now == std::mem::replace(&mut before, now) && now > 1 << 16).then_some(())
            },
            || "all stdin buffers are full".to_owned(),
        );
        client.kill().expect("SIGKILL");
        client.wait().expect("it is dead");
        poll::until_true("the process has exited", || !process_exists(&command_line));
    }
}
