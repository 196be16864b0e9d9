//! Virtual machines under QEMU, with a real kernel.
#![expect(clippy::disallowed_methods, reason = "writes the files that a user brings")]

use std::fs;
use std::io::{Read, Write};
use std::process::{Command, Stdio};

use fabric::testing::scaled;
use serde_json::Value;
use smartnode_lab::processes;
use smartnode_tests::guests::{BOOT, tiny};
use smartnode_tests::machines::owner;
use smartnode_tests::reaching::becomes;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, Reply, poll};

const SMALL: &str = "--kind vm --memory 192MiB --disk 128MiB --wait --timeout 4m";
const BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";
const PAGE: &str = "hello from the guest\n";

fn shell(cluster: &Cluster, line: &str) {
    Reply::of(&Command::new("sh").args(["-ec", line]).current_dir(cluster.path("")).output().unwrap()).ok();
}

/// Types into a command, and reads its output until that has these bytes.
fn converse(cluster: &Cluster, line: &str, typed: &[u8], expected: &[u8]) {
    let mut command = cluster.client(0, &words(line));
    let mut running = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    running.stdin.as_mut().unwrap().write_all(typed).unwrap();
    let (mut said, mut piece) = (Vec::new(), [0; 512]);
    while !said.windows(expected.len()).any(|there| there == expected) {
        let length = running.stdout.as_mut().unwrap().read(&mut piece).unwrap();
        assert!(length > 0, "{line}: {}", String::from_utf8_lossy(&said));
        said.extend(&piece[..length]);
    }
    running.kill().unwrap();
    running.wait().unwrap();
}

fn its_screen_is_in_the_browser(cluster: &Cluster) {
    let (browser, screen) = (cluster.console(0), "document.querySelector('iframe').contentDocument");
    browser.go("machines/web/screen");
    // The boot loader has written in grey.
    let pixels = format!("{screen}.querySelector('canvas').getContext('2d').getImageData(0, 0, 720, 400).data");
    browser.until(&format!("{screen}.querySelector('canvas').width == 720 && {pixels}.includes(168)"));
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn a_virtual_machine_is_used_like_any_machine() {
    let cluster = Cluster::of(1, "vm");
    let (image, at) =
        (cluster.tiny_as("Tiny_1.qcow2", "-c -O qcow2"), |name: &str| cluster.path(name).display().to_string());
    fs::write(at("key.pub"), "\u{feff}ssh-ed25519 AAAA anna\r\n").unwrap();
    fs::write(at("user.yaml"), "#cloud-config\r\npackages: [nginx]\r\n").unwrap();
    cluster.say("volume create data --size 32MiB");
    let flags = format!(
        "--ssh-key {} --cloud-init {} -p 8080:80 -v data:/data --health-http 80",
        at("key.pub"),
        at("user.yaml")
    );
    let made = cluster.say(&format!("machine create web --image {image} {SMALL} {flags} --health-interval 1s"));
    let hypervisor = cluster.get(0, "/v1/nodes/n1").unwrap()["gossip"]["hypervisor"].as_str().unwrap().to_owned();
    assert_eq!(made.stderr.contains("is emulated"), hypervisor.starts_with("emulation"), "{made:?}");
    poll::within("web is healthy", scaled(BOOT), || {
        cluster.inspect(0, "web").filter(|it| it["status"]["health"] == "healthy")
    });
    assert_eq!(cluster.fetch_on(0, "http://127.0.0.1:8080/"), PAGE);
    let seed = cluster.in_guest(0, "web", "cat /seed/meta-data /seed/user-data /sys/block/vdb/serial");
    assert!(
        seed.contains(r#"["ssh-ed25519 AAAA anna"]"#) && seed.ends_with("config\npackages: [nginx]\ndata"),
        "{seed}"
    );

    let ran =
        cluster.cli(0, &["exec", "-e", "WORD=two words", "web", "--", "sh", "-c", "echo $WORD; echo no >&2; exit 3"]);
    assert_eq!((ran.code, ran.stdout.as_str(), ran.stderr.as_str()), (3, "two words\n", "no\n"));
    assert_eq!(cluster.exec(0, "web", &["absent"]).code, 127);
    cluster.cli(0, &words("exec --user anna web -- id")).expect_failure("knows neither --user");
    cluster.say(&format!("machine cp {} web:/disk/kept", at("key.pub")));
    converse(&cluster, "machine console web", b"echo $((6 * 7))x\n", b"42x");
    converse(&cluster, "exec -i web -- smartnode-screen", b"RFB 003.008\n\x01\x01", b"QEMU");
    its_screen_is_in_the_browser(&cluster);

    // In its network it has a name, finds those of others, and is behind its firewall. Its published port is not.
    cluster.pack_tools("default");
    cluster.serve("other", "machine create");
    assert_eq!(cluster.fetch("other", "http://web/"), PAGE);
    assert!(cluster.in_guest(0, "web", "wget -qO- http://other/").starts_with("other 10."));
    cluster.cli(0, &["machine", "update", "web", "--set", r#"firewall=["deny in tcp 80 from any"]"#]).ok();
    becomes("", || cluster.fetch("other", "http://web/"));
    assert_eq!(cluster.fetch_on(0, "http://127.0.0.1:8080/"), PAGE);

    // It is shut down for more memory, and keeps its disk.
    let changed = cluster
        .say("machine update web --memory 256MiB --set stop_timeout_ms=20000 --wait --timeout 4m -o json")
        .json();
    assert!(changed["changes"]["by_restart"].to_string().contains("memory_bytes"), "{changed}");
    cluster.in_guest(0, "web", "[ $(awk '/MemTotal/ { print $2 }' /proc/meminfo) -gt 200000 ]");
    assert!(cluster.say("machine logs web").stdout.contains("the guest shuts down"));
    cluster.say(&format!("machine cp web:/disk/kept {}", at("back")));
    assert_eq!(fs::read(at("back")).unwrap(), fs::read(at("key.pub")).unwrap());

    // One that has no agent says so, and one that ignores its power button is switched off.
    cluster.in_guest(0, "web", "touch /disk/stubborn; (sleep 1; killall qemu-ga) > /dev/null 2>&1 &");
    poll::within("no agent answers", scaled(BOOT), || {
        cluster.exec(0, "web", &["true"]).stderr.find("lacks qemu-guest-agent")
    });
    cluster.say("machine stop web --wait");
    assert_eq!(cluster.inspect(0, "web").unwrap()["status"]["exit_code"], 137);
    cluster.cli(0, &words("machine update web --set kind=\"container\"")).expect_failure("keeps its kind");
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn disks_are_told_by_their_content_and_others_are_refused() {
    let cluster = Cluster::of(1, "vmdisk");
    for (name, options) in
        [("a", "-O vmdk -o subformat=streamOptimized"), ("b", "-O vhdx"), ("c", "-O vdi"), ("d", "-O vpc")]
    {
        cluster.tiny_as(name, options);
    }
    shell(
        &cluster,
        &format!(
            "gzip -1 < {} > e; echo '<Envelope/>' > a.ovf; tar cf f a.ovf a; tar cf two a.ovf a c",
            tiny().display()
        ),
    );
    for (name, format) in [("a", "vmdk"), ("b", "vhdx"), ("c", "vdi"), ("d", "vpc"), ("e", "raw"), ("f", "vmdk")] {
        cluster.say(&format!("image import {} --name {name}", cluster.path(name).display()));
        let labels = &cluster.say(&format!("image inspect {name} -o json")).json()["config"]["labels"];
        assert_eq!(labels["smartnode.disk.format"], format, "{name}: {labels}");
    }
    shell(
        &cluster,
        "qemu-img create -q -f qcow2 -b c -F vdi over; qemu-img create -q -f qcow2 huge 100T; seq 9999 > text",
    );
    cluster.pack(0);
    let file = |name: &str| cluster.path(name).display().to_string();
    for (flags, why) in [
        (format!("--image {}", file("over")), "names another file"),
        (format!("--image {}", file("huge")), "14 TiB"),
        (format!("--image {}", file("two")), "several disks"),
        (format!("--image {}", file("text")), "nor a disk"),
        ("--image base".to_owned(), "is no disk"),
        ("--image absent.qcow2".to_owned(), "neither a file nor an image"),
        ("--image a --disk 16MiB".to_owned(), "this image needs"),
        ("--image a --memory 64MiB".to_owned(), "at least 128 MiB"),
        ("--image a -e A=b".to_owned(), "only containers"),
    ] {
        cluster.cli(0, &words(&format!("machine create no --kind vm {flags}"))).expect_failure(why);
    }
    cluster.cli(0, &words("machine create no --image base --uefi")).expect_failure("only virtual machines");
    assert_eq!(cluster.say("machine list -o json").json()["items"], Value::Array(vec![]));
}

/// The number of lines that the guest has written to its disk, after it has read them from there and found each once.
fn counted(cluster: &Cluster, at: usize) -> usize {
    let text = cluster.in_guest(at, "db", "echo 3 > /proc/sys/vm/drop_caches; cat /disk/count");
    assert!(text.lines().zip(1..).all(|(line, number)| line == number.to_string()), "{text}");
    text.lines().count()
}

/// The QEMU that waits there is killed.
fn its_destination_dies(cluster: &Cluster, at: usize, line: &str) {
    let id = cluster.inspect(0, "db").unwrap()["id"].as_str().unwrap().to_owned();
    let moving = cluster.client(0, &words(line)).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let directory = cluster.lab.host(at).data_dir.join("machines").join(&id);
    let (waiting, _) = poll::within("a monitor waits", scaled(BOOT), || {
        Some(processes::supervisors_of(&directory)).filter(|it| !it.is_empty())
    });
    processes::kill_together(&waiting);
    let failed = Reply::of(&moving.wait_with_output().unwrap());
    assert_ne!(failed.code, 0, "{failed:?}");
}

/// A file takes the place at which the waiting machine would mount its volumes.
fn its_destination_fails_after_the_switch(cluster: &Cluster, at: usize, line: &str) {
    let id = cluster.inspect(0, "db").unwrap()["id"].as_str().unwrap().to_owned();
    let directory = cluster.lab.host(at).data_dir.join("machines").join(id);
    poll::within("nothing of the last move is left", scaled(BOOT), || (!directory.exists()).then_some(()));
    assert_eq!(cluster.get(0, "/v1/disks").unwrap()["items"], Value::Array(vec![]));
    let moving = cluster.client(0, &words(line)).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    poll::within("a monitor waits", scaled(BOOT), || fs::write(directory.join("volumes"), "").ok());
    Reply::of(&moving.wait_with_output().unwrap()).expect_failure("it did not start at the new place");
}

#[test]
#[ignore = "needs root, namespaces and QEMU"]
fn a_virtual_machine_moves_while_it_runs_and_outlives_its_host() {
    let mut cluster = Cluster::of(3, "live");
    let image = cluster.tiny_as("tiny.vmdk", "-O vmdk");
    cluster.say("node cordon n1");
    cluster.say(&format!("machine create db --image {image} {SMALL} --exclusive --copies 1 --every 1s -p 8080:80"));
    cluster.say("node uncordon n1");
    let booted = cluster.in_guest(0, "db", BOOT_ID);
    cluster.in_guest(
        0,
        "db",
        "(n=0; while :; do n=$((n+1)); echo $n >> /disk/count; sleep 0.1; done) > /dev/null 2>&1 &",
    );
    cluster.call("db");
    let home = |cluster: &Cluster| owner(&cluster.inspect(0, "db").unwrap()).unwrap();
    let (first, second) = (home(&cluster), 3 - home(&cluster));
    let to = |at: usize| format!("machine move db --to n{} --wait --timeout 4m", at + 1);
    let told = cluster.say(&format!("{} --dry-run -o json", to(second))).stdout;
    assert!(told.contains("it moves while it runs"), "{told}");

    for at in [second, first] {
        let before = counted(&cluster, 0);
        cluster.say(&to(at));
        assert_eq!((home(&cluster), cluster.in_guest(0, "db", BOOT_ID)), (at, booted.clone()));
        poll::within("it writes there", scaled(BOOT), || (counted(&cluster, 0) > before).then_some(()));
        becomes(PAGE, || cluster.fetch_on(0, "http://127.0.0.1:8080/"));
        assert_eq!(cluster.expect_running_once(0, "db"), at);
    }

    assert_eq!(
        cluster.say("volume kept list -o json").json()["items"],
        Value::Array(vec![]),
        "no content was left behind"
    );

    its_destination_dies(&cluster, second, &to(second));
    assert_eq!((cluster.expect_running_once(0, "db"), cluster.in_guest(0, "db", BOOT_ID)), (first, booted.clone()));

    its_destination_fails_after_the_switch(&cluster, second, &to(second));
    assert_eq!((cluster.expect_running_once(0, "db"), cluster.in_guest(0, "db", BOOT_ID)), (first, booted.clone()));
    let before = counted(&cluster, 0);
    poll::within("it writes at its source", scaled(BOOT), || (counted(&cluster, 0) > before).then_some(()));

    // A snapshot during a move is made or refused.
    cluster.say(&format!("node drain n{}", first + 1));
    let snapshot = cluster.cli(0, &words("snapshot create db-disk meanwhile"));
    assert!(snapshot.code == 0 || snapshot.stderr.contains("mov"), "{snapshot:?}");
    cluster.wait_elsewhere(0, "db", first);
    assert_eq!(cluster.in_guest(0, "db", BOOT_ID), booted);
    cluster.say(&format!("node uncordon n{}", first + 1));
    let calls = cluster.calls();
    eprintln!("{calls}{}", cluster.inspect(0, "db").unwrap()["moves"]);
    assert!(!calls.contains("ended"), "{calls}");

    let written = counted(&cluster, 0);
    cluster.saved(0, "db-disk");
    let dead = home(&cluster);
    cluster.kill_host(dead);
    let alive = cluster.other_than(&[dead]);
    cluster.wait_elsewhere(alive, "db", dead);
    assert_ne!(cluster.in_guest(alive, "db", BOOT_ID), booted);
    assert!(counted(&cluster, alive) >= written);
}
