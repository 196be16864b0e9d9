//! KVM guests on two nodes of one host. They use the real KVM code of the kernel and QEMU, on an emulated AMD-V CPU.

use std::fs;
use std::path::Path;

use crate::fixtures::{RECONNECT_N2, disconnect_n2, ensure_second_node, until_running, until_synced};
use crate::host::Host;
use crate::shell::{local, until};

/// A line of output from `counter.s`.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Tick {
    boot_id: u32,
    count: u32,
}

fn last_tick(host: &Host) -> Option<Tick> {
    let log = host.try_run("sn machine logs counter --tail 3").stdout;
    let mut words = log.split_whitespace().rev().filter(|word| word.len() == 8);
    let value = words.find_map(|word| u32::from_str_radix(word, 16).ok())?;
    Some(Tick { boot_id: value >> 16, count: value & 0xffff })
}

/// Waits for new output, and checks that a single QEMU produces it with KVM.
fn next_tick(host: &Host) -> Tick {
    let first = until("the guest has output", || last_tick(host), Option::is_some);
    let next = until("the guest counts", || last_tick(host), |tick| tick.is_some() && *tick != first);
    assert_uses_kvm(host);
    next.unwrap()
}

fn assert_uses_kvm(host: &Host) {
    host.until("one QEMU runs", "test $(pgrep -c qemu-system) = 1");
    host.run("ls -l /proc/$(pgrep qemu-system)/fd | grep kvm-vcpu");
}

fn ensure_kvm_nodes(host: &Host) {
    host.use_clock(host.slow_clock());
    ensure_second_node(host);
    for node in ["n1", "n2"] {
        until(
            &format!("{node} has detected KVM"),
            || host.json(&format!("node inspect {node}"))["gossip"]["hypervisor"].clone(),
            |hypervisor| hypervisor.as_str().is_some_and(|text| text.starts_with("KVM")),
        );
    }
}

/// The VM `counter`. Workers store no copies, so it has a copy and needs a lease only while it runs on `n2`.
fn ensure_counter(host: &Host) -> Tick {
    ensure_kvm_nodes(host);
    if !host.try_run("sn machine inspect counter").success {
        fs::write("run/counter.s", include_str!("counter.s")).unwrap();
        local("cd run; as -o counter.o counter.s; objcopy -O binary -j .text counter.o counter.raw");
        host.upload(Path::new("run/counter.raw"), "counter.raw");
        host.run(
            "truncate --size=1M counter.raw; sn machine create counter --kind vm --image counter.raw \
            --memory 128MiB --cpu 0.1 --disk 64MiB --copies 1 --every 2s --stop-timeout 1s --wait",
        );
    }
    next_tick(host)
}

/// The machine's node, and the other one.
fn nodes_of(host: &Host, machine: &str) -> (&'static str, &'static str) {
    match host.json(&format!("machine inspect {machine}"))["placement"]["node"].as_str() {
        Some("n1") => ("n1", "n2"),
        Some("n2") => ("n2", "n1"),
        other => panic!("{machine} is on {other:?}"),
    }
}

fn move_to_other_node(host: &Host, machine: &str, options: &str) {
    let (_, destination) = nodes_of(host, machine);
    host.run(&format!("sn machine move {machine} --to {destination} --wait {options}"));
    until_running(host, machine, destination);
}

fn ensure_counter_on_worker(host: &Host) -> Tick {
    let tick = ensure_counter(host);
    if nodes_of(host, "counter").0 == "n2" {
        return tick;
    }
    move_to_other_node(host, "counter", "");
    next_tick(host)
}

pub(super) fn boot(host: &Host) {
    ensure_counter(host);
    assert_eq!(host.run("cat /proc/$(pgrep qemu-system)/attr/current"), "smartnode-machine (enforce)");
}

pub(super) fn live_move(host: &Host) {
    let before = ensure_counter(host);
    for _ in 0..2 {
        move_to_other_node(host, "counter", "");
        assert_eq!(next_tick(host).boot_id, before.boot_id, "the guest restarted");
    }
}

pub(super) fn pause_without_quorum(host: &Host) {
    let before = ensure_counter_on_worker(host);
    until_synced(host, "counter-disk");
    until("the guest needs a lease", || host.json("machine inspect counter"), |it| it["lease_waived"] != true);
    // The pause outlasts the freeze timeout, after which a supervisor kills a machine that it has failed to freeze.
    host.run(
        r#"qemu=$(pgrep qemu-system) voter=$(systemctl show --value -p MainPID smartnode)
        freeze=/sys/fs/cgroup$(cut -d: -f3 /proc/$qemu/cgroup)/cgroup.freeze
        trap "kill -CONT $voter" EXIT; kill -STOP $voter
        while [ "$(cat $freeze)" = 0 ]; do sleep 0.2; done
        written() { grep wchar /proc/$qemu/io; }
        sleep 1; before=$(written); sleep 6
        [ "$(written)" = "$before" ] || { echo 'the guest was killed or kept running'; false; }"#,
    );
    assert_eq!(next_tick(host).boot_id, before.boot_id, "the guest restarted");
}

pub(super) fn cold_move(host: &Host) {
    let before = ensure_counter(host);
    move_to_other_node(host, "counter", "--cold");
    assert_ne!(next_tick(host).boot_id, before.boot_id, "the guest moved live");
}

pub(super) fn cold_drain(host: &Host) {
    let before = ensure_counter_on_worker(host);
    host.defer("sn node uncordon n2");
    host.run("sn node drain n2 --cold");
    until_running(host, "counter", "n1");
    assert_ne!(next_tick(host).boot_id, before.boot_id, "the guest moved live");
}

pub(super) fn failover(host: &Host) {
    let before = ensure_counter_on_worker(host);
    assert_eq!(until_synced(host, "counter-disk"), "n1");
    disconnect_n2(host);
    until_running(host, "counter", "n1");
    // Once n2 is back, it must discard its paused guest.
    host.run(RECONNECT_N2);
    assert_ne!(next_tick(host).boot_id, before.boot_id, "the old guest is still running");
}

/// Unlike the counter, Linux uses paging, kvmclock and virtio devices.
pub(super) fn linux_guest(host: &Host) {
    ensure_kvm_nodes(host);
    host.run("! sn machine inspect counter || sn machine delete counter --wait");
    host.upload(Path::new("../../guests/tiny.raw"), "tiny.raw");
    host.defer("sn machine delete linux --wait");
    host.run(
        "sn machine create linux --kind vm --image tiny.raw --memory 192MiB --cpu 0.3 --disk 128MiB \
        --stop-timeout 1s --wait",
    );
    let read_boot_id = "sn machine exec linux -- cat /proc/sys/kernel/random/boot_id";
    let before = host.until("the guest agent responds", read_boot_id);
    move_to_other_node(host, "linux", "");
    assert_eq!(host.until("the guest agent responds", read_boot_id), before, "the guest restarted");
    assert_uses_kvm(host);
}
