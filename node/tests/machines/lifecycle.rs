//! Start, exec, stop, restart, logs, connect and destroy.

use std::time::Duration;

use fabric::model::{MachineState, PortKind, Restart};
use fabric::testing;
use smartnode_runtime::session::{CopySpec, Request};
use smartnode_runtime::traits::*;
use smartnode_runtime::{Launch, LogQuery, LogSource, RuntimeError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::world::{NOW, World, wait_until};

const COUNTER: &str = "i=0; while true; do i=$((i+1)); echo $i > /count; echo count $i; sleep 0.05; done";

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn start_exec_and_destroy_leave_nothing_behind() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, COUNTER)).await;
    let status = world.expect_state(id, MachineState::Running).await;
    assert!(status.pid.is_some() && status.started_ms.is_some());
    world.expect_line(id, "count 3").await;
    let (out, code) = world.exec(id, &["sh", "-c", "echo $COLOUR $HOSTNAME; hostname; id -u; exit 7"]).await;
    assert_eq!((out.as_str(), code), ("blue machine-1\nmachine-1\n0\n", 7));
    let (out, _) = world.exec(id, &["sh", "-c", "cat /proc/1/comm; ls -a /dev"]).await;
    assert!(out.starts_with("init\n") && out.contains("urandom") && out.contains("ptmx"), "{out}");
    assert_eq!(world.exec(id, &["no-such-program"]).await.1, 127);
    world.runtime.destroy(id).await.unwrap();
    assert!(matches!(world.runtime.status(id).await, Err(RuntimeError::NotFound(_))));
    assert_eq!(world.cgroups(), Default::default());
    wait_until("no process is left", async || world.processes().is_empty()).await;
    assert_eq!(std::fs::read_dir(world.data.join("machines")).unwrap().count(), 0);
    world.runtime.destroy(id).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn stop_signals_then_kills_after_the_grace_period() {
    let world = World::new();
    let graceful = "trap 'echo bye; exit 3' TERM; echo ready; while true; do sleep 0.02; done";
    let id = world.start(&world.script_launch(1, graceful)).await;
    world.expect_line(id, "ready").await;
    world.runtime.stop(id, Duration::from_secs(10)).await.unwrap();
    let status = world.expect_state(id, MachineState::Stopped).await;
    assert_eq!(status.exit_code, Some(3));
    world.expect_line(id, "bye").await;

    let ignores_term =
        world.start(&world.script_launch(2, "trap '' TERM; echo ready; while true; do sleep 0.02; done")).await;
    world.expect_line(ignores_term, "ready").await;
    world.runtime.stop(ignores_term, Duration::from_millis(100)).await.unwrap();
    assert_eq!(world.expect_state(ignores_term, MachineState::Stopped).await.exit_code, Some(137));
    assert_eq!(world.cgroups(), Default::default());
    world.runtime.stop(ignores_term, Duration::ZERO).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn quarantined_disk_is_restored_to_same_or_other_machine() {
    let world = World::new();
    let writing_launch =
        |n, epoch, word: &str| Launch { epoch, ..world.script_launch(n, &format!("echo {word} >> /data; sleep 60")) };
    let data = |id| std::fs::read_to_string(world.runtime.writable_layer(id).join("data")).unwrap_or_default();
    let id = world.start(&writing_launch(1, 1, "old")).await;
    wait_until("it has written", async || data(id) == "old\n").await;
    world.runtime.quarantine(id, NOW).await.unwrap();
    let old = world.runtime.quarantined_disks().await.unwrap().remove(0);
    assert_eq!((old.machine, old.epoch, old.launch.unwrap().1.as_str()), (id, 1, "machine-1"));
    let launch = writing_launch(1, 2, "new");
    world.start(&launch).await;
    wait_until("it has written on its new disk", async || data(id) == "new\n").await;
    assert!(matches!(world.runtime.restore_disk(&old.id, &launch, NOW).await, Err(RuntimeError::State { .. })));
    world.runtime.stop(id, Duration::ZERO).await.unwrap();
    world.runtime.restore_disk(&old.id, &launch, NOW).await.unwrap();
    assert_eq!(data(id), "old\n");
    let found = world.new_daemon().list().await.unwrap();
    assert_eq!((found[0].epoch, found[0].status.state), (2, MachineState::Stopped));
    // The replaced disk is quarantined in turn. It can be restored to a different machine, which then owns its files.
    let new = world.runtime.quarantined_disks().await.unwrap().remove(0);
    assert_eq!((new.machine, new.epoch), (id, 2));
    let other = world.script_launch(2, "stat -c %u /data >> /data; sleep 60");
    world.runtime.restore_disk(&new.id, &other, NOW).await.unwrap();
    let other = world.start(&other).await;
    wait_until("the file is root's", async || data(other) == "new\n0\n").await;
    assert!(matches!(world.runtime.delete_disk(&new.id).await, Err(RuntimeError::NoDisk(_))));
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn the_disk_outlives_a_stop_and_is_gone_after_quarantine() {
    let world = World::new();
    let launch = world.script_launch(1, "echo once >> /data; cat /data; sleep 60");
    let id = world.start(&launch).await;
    world.expect_line(id, "once").await;
    world.runtime.stop(id, Duration::ZERO).await.unwrap();
    assert_eq!(std::fs::read_to_string(world.runtime.writable_layer(id).join("data")).unwrap(), "once\n");
    world.start(&launch).await;
    wait_until("the file has two lines", async || {
        std::fs::read_to_string(world.runtime.writable_layer(id).join("data")).unwrap() == "once\nonce\n"
    })
    .await;
    world.runtime.quarantine(id, NOW).await.unwrap();
    assert!(matches!(world.runtime.status(id).await, Err(RuntimeError::NotFound(_))));
    let quarantined: Vec<_> = std::fs::read_dir(world.data.join("quarantine")).unwrap().flatten().collect();
    assert_eq!(quarantined.len(), 1);
    assert!(quarantined[0].path().join("upper/data").exists());
    world.runtime.sweep(NOW, Duration::from_secs(3600)).await.unwrap();
    assert!(quarantined[0].path().exists());
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn only_disks_that_were_written_to_are_quarantined() {
    let world = World::new();
    let failing_launch = |n| {
        let mut launch = world.script_launch(n, "");
        launch.spec.command = vec!["/no/such/program".into()];
        launch
    };
    for launch in [failing_launch(1), Launch { rootfs: "/no/such/image".into(), ..world.script_launch(2, "") }] {
        // Retry on the same disk, then quarantine from a new daemon.
        for _ in 0..2 {
            world.runtime.start(&launch).await.unwrap_err();
        }
        world.new_daemon().quarantine(launch.id, NOW).await.unwrap();
        assert!(!world.machine_dir(launch.id).exists());
    }
    assert!(world.runtime.quarantined_disks().await.unwrap().is_empty());

    // A process has run on this disk, although the last start failed.
    world.runtime.start(&failing_launch(3)).await.unwrap_err();
    let ran = world.start(&world.script_launch(3, "echo once > /data")).await;
    world.expect_state(ran, MachineState::Exited).await;
    world.runtime.start(&failing_launch(3)).await.unwrap_err();
    world.runtime.quarantine(ran, NOW).await.unwrap();
    // Files were copied to this disk.
    world.runtime.start(&failing_launch(4)).await.unwrap_err();
    let copied_to = failing_launch(4).id;
    world.runtime.stop(copied_to, Duration::ZERO).await.unwrap();
    let files = CopySpec { path: "/".into(), upload: true, unpack: true, ..CopySpec::default() };
    let copy = world.runtime.open_session(copied_to, &Request::CopyFiles(files)).await.unwrap().process;
    drop(copy.stdin);
    assert_eq!(timeout(testing::deadline(), copy.exit).await.unwrap().unwrap(), 0);
    world.runtime.quarantine(copied_to, NOW).await.unwrap();
    let quarantined: Vec<_> =
        world.runtime.quarantined_disks().await.unwrap().into_iter().map(|disk| disk.machine).collect();
    assert_eq!(quarantined, [ran, copied_to]);
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn restart_policy_is_applied_and_restarts_are_counted() {
    let world = World::new();
    let mut launch = world.script_launch(1, "echo run; exit 5");
    launch.spec.restart = Restart::OnFailure;
    let id = world.start(&launch).await;
    wait_until("three restarts", async || world.runtime.status(id).await.unwrap().restarts >= 3).await;
    let status = world.runtime.status(id).await.unwrap();
    assert_eq!(status.exit_code, Some(5));
    world.runtime.stop(id, Duration::ZERO).await.unwrap();
    world.expect_state(id, MachineState::Stopped).await;

    let mut launch = world.script_launch(2, "exit 0");
    launch.spec.restart = Restart::OnFailure;
    let id = world.start(&launch).await;
    let status = world.expect_state(id, MachineState::Exited).await;
    assert_eq!((status.exit_code, status.restarts), (Some(0), 0));
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn failed_start_reports_the_cause() {
    let world = World::new();
    let mut launch = world.script_launch(1, "");
    launch.spec.command = vec!["/no/such/program".into()];
    let error = world.runtime.start(&launch).await.unwrap_err();
    assert!(error.to_string().contains("executable /no/such/program not found in the image"), "{error}");
    assert_eq!(world.runtime.status(launch.id).await.unwrap().state, MachineState::Failed);
    let mut launch = world.script_launch(2, "");
    launch.rootfs = "/no/such/image".into();
    let error = world.runtime.start(&launch).await.unwrap_err();
    assert!(error.to_string().contains("open the image"), "{error}");
    assert_eq!(world.cgroups(), Default::default());
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn output_flood_is_rotated_and_does_not_block_control() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, "echo first >&2; yes 0123456789abcdef")).await;
    let dir = world.machine_dir(id);
    wait_until("the log has been rotated", async || dir.join("log.1").exists()).await;
    // Control commands still work during the flood.
    world.runtime.freeze(id).await.unwrap();
    world.runtime.thaw(id).await.unwrap();
    let mut lines = world.runtime.logs(id, LogQuery { tail: Some(5), follow: false }).await.unwrap();
    let line = lines.recv().await.unwrap();
    assert_eq!((line.source, line.text.as_str()), (LogSource::Stdout, "0123456789abcdef"));
    world.runtime.stop(id, Duration::ZERO).await.unwrap();
    let bytes: u64 = ["log", "log.1"].iter().map(|name| std::fs::metadata(dir.join(name)).unwrap().len()).sum();
    assert!(bytes <= 8 << 20, "{bytes}");
}

const SERVER: &str = r#"use IO::Socket::INET;
my $s = IO::Socket::INET->new(LocalAddr => "127.0.0.1", LocalPort => 8080, Listen => 5, ReuseAddr => 1) or die;
my $u = IO::Socket::INET->new(LocalAddr => "127.0.0.1", LocalPort => 8080, Proto => "udp") or die;
$| = 1; print "listening\n";
if (!fork()) { while (defined $u->recv(my $l, 65535)) { $u->send("you said $l"); } }
while (my $c = $s->accept()) { my $l = <$c>; print $c "you said $l"; close $c; }"#;

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn machine_port_is_reachable_by_tcp_and_udp() {
    let world = World::new();
    let mut launch = world.script_launch(1, "");
    launch.spec.command = vec!["perl".into(), "-e".into(), SERVER.into()];
    let id = world.start(&launch).await;
    world.expect_line(id, "listening").await;
    let mut stream = world.runtime.connect(id, 8080).await.unwrap();
    stream.write_all(b"hello\n").await.unwrap();
    let mut response = String::new();
    timeout(testing::deadline(), stream.read_to_string(&mut response)).await.unwrap().unwrap();
    assert_eq!(response, "you said hello\n");
    let error = world.runtime.connect(id, 8081).await.err().unwrap();
    assert!(matches!(error, RuntimeError::Connect { port: 8081, .. }), "{error}");

    let mut stream = world.runtime.connect_udp(id, 8080).await.unwrap();
    let payload = "x".repeat(60_000);
    stream.write_u16(60_000).await.unwrap();
    stream.write_all(payload.as_bytes()).await.unwrap();
    let mut response = vec![0; timeout(testing::deadline(), stream.read_u16()).await.unwrap().unwrap().into()];
    stream.read_exact(&mut response).await.unwrap();
    assert!(response == format!("you said {payload}").into_bytes(), "{} bytes came back", response.len());
    let error = world.runtime.connect_udp(id, 8081).await.err().unwrap();
    assert!(matches!(error, RuntimeError::Connect { port: 8081, .. }), "{error}");
    world.runtime.stop(id, Duration::ZERO).await.unwrap();
    assert!(timeout(testing::deadline(), stream.read_u16()).await.unwrap().is_err(), "it ends with the machine");
}

/// A server that replies to each TCP or UDP client with the client's address as seen inside the machine. It keeps
/// connections open.
const ECHO_PEER_ADDRESS: &str = r#"use IO::Socket::INET;
my $s = IO::Socket::INET->new(LocalPort => 8080, Listen => 5, ReuseAddr => 1) or die;
my $u = IO::Socket::INET->new(LocalPort => 8080, Proto => "udp") or die;
$| = 1; print "listening\n";
if (!fork()) { while (defined $u->recv(my $l, 65535)) { $u->send($u->peerhost); } }
while (my $c = $s->accept()) { syswrite($c, $c->peerhost . ":" . $c->peerport . "\n"); push @open, $c; }"#;

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn process_sees_the_client_address() {
    let world = World::new();
    let mut launch = world.script_launch(1, "");
    launch.spec.command = vec!["perl".into(), "-e".into(), ECHO_PEER_ADDRESS.into()];
    let id = world.start(&launch).await;
    world.expect_state(id, MachineState::Running).await;
    world.expect_line(id, "listening").await;
    let mut open = vec![];
    let mut peer_address = async |client: Option<&str>| {
        let client = client.map(|client| client.parse().unwrap());
        let mut stream = world.runtime.connect_client(id, PortKind::Tcp, 8080, client).await.unwrap();
        let mut line = String::new();
        while !line.ends_with('\n') {
            line.push(timeout(testing::deadline(), stream.read_u8()).await.unwrap().unwrap().into());
        }
        open.push(stream);
        line.trim_end().to_owned()
    };
    assert_eq!(peer_address(Some("192.0.2.7:5000")).await, "192.0.2.7:5000");
    assert_eq!(peer_address(Some("[::ffff:192.0.2.8]:5000")).await, "192.0.2.8:5000");
    let again = peer_address(Some("192.0.2.7:5000")).await;
    assert!(again.starts_with("192.0.2.7:") && again != "192.0.2.7:5000", "the port is in use: {again}");
    // The server listens on IPv4 only.
    assert!(peer_address(Some("[2001:db8::7]:5000")).await.starts_with("169.254.0.1:"));
    assert!(peer_address(None).await.starts_with("127.0.0.1:"));

    // The machine has no network, and so no route of its own to the client.
    for (client, seen) in
        [("192.0.2.7:5000", "192.0.2.7"), ("[2001:db8::7]:5000", "169.254.0.1"), ("[::1]:5000", "127.0.0.1")]
    {
        let mut stream = world.runtime.connect_client(id, PortKind::Udp, 8080, client.parse().ok()).await.unwrap();
        stream.write_all(&[0, 1, b'?']).await.unwrap();
        let mut response = vec![0; timeout(testing::deadline(), stream.read_u16()).await.unwrap().unwrap().into()];
        stream.read_exact(&mut response).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&response), seen);
    }
}

/// Listens on each argument, from port 8000 on, and responds with the client's address.
const LISTEN_ON_EACH: &str = r#"use IO::Socket::IP; my $port = 8000;
for my $ip (@ARGV) {
    my $s = IO::Socket::IP->new(LocalHost => $ip, LocalPort => $port++, Listen => 5, V6Only => 1, GetAddrInfoFlags => 0) or die $@;
    if (!fork()) { while (my $c = $s->accept()) { syswrite($c, $c->peerhost); close($c); } }
}
$| = 1; print "listening\n"; sleep;"#;

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn only_loopback_listeners_see_the_ingress_as_local() {
    let cases = [("::", "fd73:6d61:7274::1"), ("0.0.0.0", "169.254.0.1"), ("127.0.0.1", "127.0.0.1"), ("::1", "::1")];
    let world = World::new();
    let mut launch = world.script_launch(1, "");
    launch.spec.command = vec!["perl".into(), "-e".into(), LISTEN_ON_EACH.into()];
    launch.spec.command.extend(cases.map(|(listener, _)| listener.to_owned()));
    let id = world.start(&launch).await;
    world.expect_state(id, MachineState::Running).await;
    world.expect_line(id, "listening").await;
    for (port, (listener, expected)) in (8000..).zip(cases) {
        let mut stream = world.runtime.connect_from_network(id, port).await.unwrap();
        let mut seen = String::new();
        timeout(testing::deadline(), stream.read_to_string(&mut seen)).await.unwrap().unwrap();
        assert_eq!(seen, expected, "listener on {listener}");
    }
    assert!(world.runtime.connect_from_network(id, 9000).await.is_err());
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn exec_has_pipes_and_dies_with_its_caller() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, "sleep 60")).await;
    let mut stream = world.runtime.exec(id, &["cat".to_owned()]).await.unwrap();
    stream.stdin.write_all(b"through the pipe").await.unwrap();
    stream.stdin.shutdown().await.unwrap();
    drop(std::mem::replace(&mut stream.stdin, Box::new(tokio::io::sink())));
    let mut out = String::new();
    timeout(testing::deadline(), stream.stdout.read_to_string(&mut out)).await.unwrap().unwrap();
    assert_eq!((out.as_str(), stream.exit.await), ("through the pipe", Ok(0)));

    let stream = world.runtime.exec(id, &["sleep".to_owned(), "1234".to_owned()]).await.unwrap();
    let runs = || world.processes().iter().any(|line| line.ends_with("sleep 1234 "));
    wait_until("it runs", async || runs()).await;
    drop(stream);
    wait_until("it is gone", async || !runs()).await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn supervisor_uses_little_memory() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, "sleep 60")).await;
    let smaps = std::fs::read_to_string(format!("/proc/{}/smaps_rollup", world.supervisor_pid(id))).unwrap();
    let private = smaps.lines().find_map(|line| line.strip_prefix("Private_Dirty:")).unwrap();
    let kib: u64 = private.trim().trim_end_matches(" kB").trim().parse().unwrap();
    assert!(kib < 4096, "{kib} KiB");
    world.runtime.destroy(id).await.unwrap();
}
