//! Virtual machines under QEMU, with a real kernel.
#![expect(clippy::disallowed_methods, reason = "writes input files")]

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use fabric::testing::scaled;
use serde_json::Value;
use smartnode_lab::processes;
use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::guests::{BOOT_TIMEOUT, tiny_disk};
use smartnode_tests::machines::owner;
use smartnode_tests::ports::{exchange_line, expect_closed};
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput, poll};

const SMALL_VM_FLAGS: &str = "--kind vm --memory 192MiB --disk 128MiB --wait --timeout 4m";
/// The same limit as for `machine move` of a guest.
const MOVE_TIMEOUT: Duration = Duration::from_secs(240);
const READ_BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";
const START_COUNTER: &str = "(n=0; while :; do n=$((n+1)); echo $n >> /disk/count; sleep 0.1; done) > /dev/null 2>&1 &";
const GUEST_PAGE: &str = "hello from the guest\n";

/// Waits until a guest has left the node `from` and runs again.
fn wait_moved(cluster: &Cluster, name: &str, from: usize) {
    let other_owner = || owner(&cluster.inspect(0, name)?).filter(|node| *node != from);
    poll::within("the guest has moved", scaled(MOVE_TIMEOUT), other_owner);
    cluster.wait_elsewhere(0, name, from);
}

pub(crate) fn shell(cluster: &Cluster, line: &str) {
    CommandOutput::from_output(&Command::new("sh").args(["-ec", line]).current_dir(cluster.path("")).output().unwrap())
        .ok();
}

/// Writes `input` to a command and reads its output until `expected` appears.
fn send_and_expect(cluster: &Cluster, line: &str, input: &[u8], expected: &[u8]) {
    let mut command = cluster.client(0, &words(line));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.as_mut().unwrap().write_all(input).unwrap();
    let (mut output, mut chunk) = (Vec::new(), [0; 512]);
    while !output.windows(expected.len()).any(|window| window == expected) {
        let length = child.stdout.as_mut().unwrap().read(&mut chunk).unwrap();
        assert!(length > 0, "{line}: {}", String::from_utf8_lossy(&output));
        output.extend(&chunk[..length]);
    }
    child.kill().unwrap();
    child.wait().unwrap();
}

/// Connects to the guest through the kernel of its node, and through the proxy of the first node.
fn connect_to_echo_port(cluster: &Cluster, owner: usize) -> [TcpStream; 2] {
    [owner, 0].map(|at| {
        let connect = || {
            let stream = cluster.connect_from_outside((cluster.lab.host(at).address, 7007).into()).ok()?;
            let is_in_kernel = cluster.is_forwarded_by_kernel(at, stream.local_addr().ok()?);
            (exchange_line(&stream, "echo").ok()? == "echo" && is_in_kernel == (at == owner)).then_some(stream)
        };
        poll::until("the guest responds at its published port", connect).0
    })
}

fn check_screen(cluster: &Cluster) {
    let (browser, screen) = (cluster.open_console(0), "document.querySelector('iframe').contentDocument");
    browser.navigate("machines/web/screen");
    // Wait for the boot loader's grey text, whose RGB channels have the value 168.
    let pixels = format!("{screen}.querySelector('canvas').getContext('2d').getImageData(0, 0, 720, 400).data");
    browser.wait_until(&format!("{screen}.querySelector('canvas').width == 720 && {pixels}.includes(168)"));
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn a_virtual_machine_is_used_like_any_machine() {
    let cluster = Cluster::new(1, "vm");
    let (image, path) = (cluster.convert_tiny_disk("Tiny_1.qcow2", "-c -O qcow2"), |name: &str| {
        cluster.path(name).display().to_string()
    });
    fs::write(path("key.pub"), "\u{feff}ssh-ed25519 AAAA anna\r\n").unwrap();
    fs::write(path("user.yaml"), "#cloud-config\r\npackages: [nginx]\r\n").unwrap();
    cluster.run_ok("volume create data --size 32MiB");
    let flags = format!(
        "--ssh-key {} --cloud-init {} -p 8080:80 -v data:/data --health-http 80",
        path("key.pub"),
        path("user.yaml")
    );
    let created =
        cluster.run_ok(&format!("machine create web --image {image} {SMALL_VM_FLAGS} {flags} --health-interval 1s"));
    let hypervisor = cluster.get(0, "/v1/nodes/n1").unwrap()["gossip"]["hypervisor"].as_str().unwrap().to_owned();
    assert_eq!(created.stderr.contains("slow CPU emulation"), hypervisor.starts_with("emulation"), "{created:?}");
    poll::within("web is healthy", scaled(BOOT_TIMEOUT), || {
        cluster.inspect(0, "web").filter(|it| it["status"]["health"] == "healthy")
    });
    assert_eq!(cluster.fetch_on(0, "http://127.0.0.1:8080/"), GUEST_PAGE);
    let seed = cluster.exec_in_guest(0, "web", "cat /seed/meta-data /seed/user-data /sys/block/vdb/serial");
    assert!(
        seed.contains(r#"["ssh-ed25519 AAAA anna"]"#) && seed.ends_with("config\npackages: [nginx]\ndata"),
        "{seed}"
    );

    let output =
        cluster.cli(0, &["exec", "-e", "WORD=two words", "web", "--", "sh", "-c", "echo $WORD; echo no >&2; exit 3"]);
    assert_eq!((output.code, output.stdout.as_str(), output.stderr.as_str()), (3, "two words\n", "no\n"));
    assert_eq!(cluster.exec(0, "web", &["absent"]).code, 127);
    cluster.cli(0, &words("exec --user anna web -- id")).expect_failure("does not support --user");
    cluster.run_ok(&format!("machine cp {} web:/disk/kept", path("key.pub")));
    send_and_expect(&cluster, "machine console web", b"echo $((6 * 7))x\n", b"42x");
    send_and_expect(&cluster, "exec -i web -- smartnode-screen", b"RFB 003.008\n\x01\x01", b"QEMU");
    check_screen(&cluster);

    // The VM has a DNS name and can resolve other machines. A rule for their subnet blocks them, but not the
    // clients of the VM's published port.
    cluster.pack_tools("default");
    cluster.create_http_server("other", "machine create");
    assert_eq!(cluster.fetch("other", "http://web/"), GUEST_PAGE);
    assert!(cluster.exec_in_guest(0, "web", "wget -qO- http://other/").starts_with("other 10."));
    cluster.cli(0, &["machine", "update", "web", "--set", r#"firewall=["deny in tcp 80 from 10.0.0.0/8"]"#]).ok();
    wait_eq("", || cluster.fetch("other", "http://web/"));
    assert_eq!(cluster.fetch_on(0, "http://127.0.0.1:8080/"), GUEST_PAGE);

    // More memory requires a restart, which keeps the disk.
    let changed = cluster
        .run_ok("machine update web --memory 256MiB --set stop_timeout_ms=20000 --wait --timeout 4m -o json")
        .json();
    assert!(changed["changes"]["by_restart"].to_string().contains("memory_bytes"), "{changed}");
    cluster.exec_in_guest(0, "web", "[ $(awk '/MemTotal/ { print $2 }' /proc/meminfo) -gt 200000 ]");
    assert!(cluster.run_ok("machine logs web").stdout.contains("the guest shuts down"));
    cluster.run_ok(&format!("machine cp web:/disk/kept {}", path("back")));
    assert_eq!(fs::read(path("back")).unwrap(), fs::read(path("key.pub")).unwrap());

    // A missing agent is reported, and a guest that ignores the power button is killed.
    cluster.exec_in_guest(0, "web", "touch /disk/stubborn; (sleep 1; killall qemu-ga) > /dev/null 2>&1 &");
    poll::within("the missing agent is reported", scaled(BOOT_TIMEOUT), || {
        cluster.exec(0, "web", &["true"]).stderr.find("install qemu-guest-agent")
    });
    cluster.run_ok("machine stop web --wait");
    assert_eq!(cluster.inspect(0, "web").unwrap()["status"]["exit_code"], 137);
    cluster.cli(0, &words("machine update web --set kind=\"container\"")).expect_failure("expected the current kind");
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn disk_formats_are_detected_and_invalid_disks_rejected() {
    let cluster = Cluster::new(1, "vmdisk");
    for (name, options) in
        [("a", "-O vmdk -o subformat=streamOptimized"), ("b", "-O vhdx"), ("c", "-O vdi"), ("d", "-O vpc")]
    {
        cluster.convert_tiny_disk(name, options);
    }
    shell(
        &cluster,
        &format!(
            "gzip -1 < {} > e; echo '<Envelope/>' > a.ovf; tar cf f a.ovf a; tar cf two a.ovf a c",
            tiny_disk().display()
        ),
    );
    for (name, format) in [("a", "vmdk"), ("b", "vhdx"), ("c", "vdi"), ("d", "vpc"), ("e", "raw"), ("f", "vmdk")] {
        cluster.run_ok(&format!("image import {} --name {name}", cluster.path(name).display()));
        let labels = &cluster.run_ok(&format!("image inspect {name} -o json")).json()["config"]["labels"];
        assert_eq!(labels["smartnode.disk.format"], format, "{name}: {labels}");
    }
    shell(
        &cluster,
        "qemu-img create -q -f qcow2 -b c -F vdi over; qemu-img create -q -f qcow2 huge 100T; seq 9999 > text",
    );
    cluster.pack_image(0);
    let file = |name: &str| cluster.path(name).display().to_string();
    for (flags, why) in [
        (format!("--image {}", file("over")), "depends on another file"),
        (format!("--image {}", file("huge")), "14 TiB"),
        (format!("--image {}", file("two")), "multiple disks"),
        (format!("--image {}", file("text")), "nor a bootable disk"),
        ("--image base".to_owned(), "is not a disk image"),
        ("--image absent.qcow2".to_owned(), "file or image absent.qcow2 not found"),
        ("--image a --disk 16MiB".to_owned(), "this image needs"),
        ("--image a --memory 64MiB".to_owned(), "at least 128 MiB"),
        ("--image a -e A=b".to_owned(), "virtual machines do not support"),
    ] {
        cluster.cli(0, &words(&format!("machine create no --kind vm {flags}"))).expect_failure(why);
    }
    cluster.cli(0, &words("machine create no --image base --uefi")).expect_failure("only virtual machines");
    assert_eq!(cluster.run_ok("machine list -o json").json()["items"], Value::Array(vec![]));
}

/// Number of lines in the guest's `/disk/count`, read after dropping the page cache. Asserts that they count up from 1
/// without gaps.
fn line_count(cluster: &Cluster, at: usize) -> usize {
    let text = cluster.exec_in_guest(at, "db", "echo 3 > /proc/sys/vm/drop_caches; cat /disk/count");
    assert!(text.lines().zip(1..).all(|(line, number)| line == number.to_string()), "{text}");
    text.lines().count()
}

/// Asserts that the guest runs only on this host and has not rebooted.
#[track_caller]
fn assert_same_boot(cluster: &Cluster, at: usize, boot_id: &str) {
    assert_eq!(cluster.expect_single_instance(0, "db"), at);
    assert_eq!(cluster.exec_in_guest(0, "db", READ_BOOT_ID), boot_id);
}

/// Starts a move, kills the destination's QEMU, and asserts that the move fails.
fn kill_destination(cluster: &Cluster, at: usize, line: &str) {
    let id = cluster.inspect(0, "db").unwrap()["id"].as_str().unwrap().to_owned();
    let moving = cluster.client(0, &words(line)).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let directory = cluster.lab.host(at).data_dir.join("machines").join(&id);
    let (waiting, _) = poll::within("a monitor waits", scaled(BOOT_TIMEOUT), || {
        Some(processes::supervisors_of(&directory)).filter(|it| !it.is_empty())
    });
    processes::kill_together(&waiting);
    let failed = CommandOutput::from_output(&moving.wait_with_output().unwrap());
    assert_ne!(failed.code, 0, "{failed:?}");
}

/// Makes a move fail after ownership has switched, by putting a file where the destination would mount the volumes.
fn fail_after_switch(cluster: &Cluster, at: usize, line: &str) {
    let id = cluster.inspect(0, "db").unwrap()["id"].as_str().unwrap().to_owned();
    let directory = cluster.lab.host(at).data_dir.join("machines").join(id);
    poll::within("the last move is cleaned up", scaled(BOOT_TIMEOUT), || (!directory.exists()).then_some(()));
    assert_eq!(cluster.get(0, "/v1/disks").unwrap()["items"], Value::Array(vec![]));
    let moving = cluster.client(0, &words(line)).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    poll::within("a monitor waits", scaled(BOOT_TIMEOUT), || fs::write(directory.join("volumes"), "").ok());
    CommandOutput::from_output(&moving.wait_with_output().unwrap())
        .expect_failure("failed to start on the destination");
}

/// Deletes a file in the guest, and checks that a trim frees its space on the host.
fn check_trim(cluster: &Cluster) {
    let used_mib = || Some(cluster.get(0, "/v1/tenants/default/volumes/db-disk")?["used_bytes"].as_u64()? >> 20);
    let wait = |goal: &str, is_expected: &dyn Fn(u64) -> bool| {
        poll::until(goal, || used_mib().filter(|it| is_expected(*it))).0
    };
    let trim = || assert!(!cluster.run_ok("volume trim db-disk").stderr.contains("did not trim"));
    trim();
    let before = wait("the usage is reported", &|_| true);
    cluster.exec_in_guest(
        0,
        "db",
        "yes | head -c 12000000 > /tmp/junk; dd if=/tmp/junk of=/disk/junk bs=4M; rm /tmp/junk",
    );
    let filled = wait("the file takes space", &|mib| mib >= before + 8);
    cluster.exec_in_guest(0, "db", "rm /disk/junk");
    trim();
    wait("the space is free again", &|mib| mib + 6 <= filled);
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn a_virtual_machine_migrates_live_and_survives_host_loss() {
    let mut cluster = Cluster::new(3, "live");
    let image = cluster.convert_tiny_disk("tiny.vmdk", "-O vmdk");
    cluster.run_ok("node cordon n1");
    cluster.run_ok(&format!(
        "machine create db --image {image} {SMALL_VM_FLAGS} --exclusive --copies 1 --every 1s -p 8080:80 -p 7007:7"
    ));
    cluster.run_ok("node uncordon n1");
    let boot_id = cluster.exec_in_guest(0, "db", READ_BOOT_ID);
    check_trim(&cluster);
    cluster.exec_in_guest(0, "db", START_COUNTER);
    cluster.start_echo_client("db");
    let node_of = |cluster: &Cluster| owner(&cluster.inspect(0, "db").unwrap()).unwrap();
    let (first, second) = (node_of(&cluster), 3 - node_of(&cluster));
    let move_to = |at: usize| format!("machine move db --to n{} --wait --timeout 4m", at + 1);
    let plan = cluster.run_ok(&format!("{} --dry-run -o json", move_to(second))).stdout;
    assert!(plan.contains("live migration with"), "{plan}");

    for at in [second, first] {
        let before = line_count(&cluster, 0);
        let connections = connect_to_echo_port(&cluster, node_of(&cluster));
        cluster.run_ok(&move_to(at));
        connections.iter().for_each(expect_closed);
        assert_eq!((node_of(&cluster), cluster.exec_in_guest(0, "db", READ_BOOT_ID)), (at, boot_id.clone()));
        poll::within("the guest writes on the destination", scaled(BOOT_TIMEOUT), || {
            (line_count(&cluster, 0) > before).then_some(())
        });
        wait_eq(GUEST_PAGE, || cluster.fetch_on(0, "http://127.0.0.1:8080/"));
        assert_eq!(cluster.expect_single_instance(0, "db"), at);
    }

    assert_eq!(
        cluster.run_ok("volume retained list -o json").json()["items"],
        Value::Array(vec![]),
        "no content was left behind"
    );

    kill_destination(&cluster, second, &move_to(second));
    assert_same_boot(&cluster, first, &boot_id);

    fail_after_switch(&cluster, second, &move_to(second));
    assert_same_boot(&cluster, first, &boot_id);
    let before = line_count(&cluster, 0);
    poll::within("the guest writes on the source", scaled(BOOT_TIMEOUT), || {
        (line_count(&cluster, 0) > before).then_some(())
    });

    // A snapshot during a move either succeeds or is rejected.
    cluster.run_ok(&format!("node drain n{}", first + 1));
    let snapshot = cluster.cli(0, &words("snapshot create db-disk meanwhile"));
    assert!(snapshot.code == 0 || snapshot.stderr.contains("mov"), "{snapshot:?}");
    wait_moved(&cluster, "db", first);
    assert_eq!(cluster.exec_in_guest(0, "db", READ_BOOT_ID), boot_id);
    cluster.run_ok(&format!("node uncordon n{}", first + 1));
    let echo_log = cluster.echo_log();
    eprintln!("{echo_log}{}", cluster.inspect(0, "db").unwrap()["moves"]);
    assert!(!echo_log.contains("ended"), "{echo_log}");

    let written = line_count(&cluster, 0);
    cluster.wait_synced(0, "db-disk");
    let dead = node_of(&cluster);
    cluster.kill_host(dead);
    let alive = cluster.other_than(&[dead]);
    cluster.wait_elsewhere(alive, "db", dead);
    assert_ne!(cluster.exec_in_guest(alive, "db", READ_BOOT_ID), boot_id);
    assert!(line_count(&cluster, alive) >= written);
}
