//! A machine's guarantees, beside a host service that uses both CPUs.

use super::ensure_tools;
use crate::cluster::Cluster;
use crate::host::Host;

const SPIN: &str = "/bin/sh -c 'while :; do :; done & while :; do :; done'";
const MEMORY_BYTES: u64 = 96 << 20;
const GUARANTEED_CORES: f64 = 1.5;
const RECEIVED_CORES_MIN: f64 = 1.35;

/// The cores that a cgroup uses during 20 seconds.
fn measure_cores(host: &Host, group: &str) -> f64 {
    let sample = format!("date +%s%6N; sed -n 's/^usage_usec //p' {group}/cpu.stat");
    let output = host.run(&format!("{sample}; sleep 20; {sample}"));
    let numbers: Vec<f64> = output.lines().map(|line| line.parse().unwrap()).collect();
    let [start_us, used_before_us, end_us, used_after_us] = numbers[..] else { panic!("invalid samples: {output}") };
    (used_after_us - used_before_us) / (end_us - start_us)
}

#[track_caller]
fn assert_receives_guarantee(host: &Host) {
    host.run(&format!(
        "sn machine create guaranteed --image tools --node n2 --cpu {GUARANTEED_CORES} --memory 96MiB --wait -- {SPIN}
        systemd-run --quiet --unit=busy {SPIN}"
    ));
    let file = host.run(&format!("grep -rlx --include=memory.low {MEMORY_BYTES} /sys/fs/cgroup | tail -n 1"));
    let group = file.strip_suffix("/memory.low").expect("a cgroup has the machine's memory.low");
    let cores = measure_cores(host, group);
    println!("    the machine received {cores:.2} of {GUARANTEED_CORES} guaranteed cores");
    host.run("systemctl stop busy; sn machine delete guaranteed --wait");
    assert!(cores >= RECEIVED_CORES_MIN, "expected at least {RECEIVED_CORES_MIN} cores");
}

pub(crate) fn cpu_guarantee(cluster: &Cluster) {
    ensure_tools(cluster);
    let host = &cluster.hosts[1];
    assert_receives_guarantee(host);

    // While a restricted tenant borrows, the node lowers the weight of all machines.
    host.run(&format!(
        "sn tenant create borrower; sn --tenant borrower image from-host shell /bin/sh
        sn --tenant borrower machine create hog --image shell --node n2 --cpu 0.01 --wait -- {SPIN}"
    ));
    host.until("host processes have CPU priority", "grep -x 10 /sys/fs/cgroup/smartnode-*/cpu.weight");
    assert_receives_guarantee(host);
    host.run("sn --tenant borrower machine delete hog --wait");
}
