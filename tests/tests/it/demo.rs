//! Runs `smartnode demo` end to end, and checks that it removes all its namespaces, files and processes.
#![expect(clippy::disallowed_methods, reason = "looks at the host: /proc, namespaces, control groups")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use fabric::testing::deadline;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use smartnode_tests::{poll, smartnode};

/// One step of the app demo copies the unoptimized binary to every node, which takes minutes on a busy host.
fn timeout_arg() -> String {
    format!("{}s", 3 * deadline().as_secs())
}

/// Finds a demo's namespaces, directory and processes by the pid in their names.
fn demo_resources(pid: u32) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut scan = |directory: &str, prefix: &str| {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        found.extend(names.filter(|name| name.starts_with(prefix)).map(|name| format!("{directory}/{name}")));
    };
    scan("/run/netns", &format!("sndemo{pid}"));
    let temporary = std::env::temp_dir();
    scan(&temporary.to_string_lossy(), &format!("smartnode-demo-{pid}"));
    let demo_dir = temporary.join(format!("smartnode-demo-{pid}/"));
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let cmdline = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
        let cmdline = String::from_utf8_lossy(&cmdline).replace('\0', " ");
        if cmdline.contains(&*demo_dir.to_string_lossy()) {
            found.insert(format!("process {}: {cmdline}", process.file_name().display()));
        }
    }
    found
}

/// Control groups (v1 or v2) of the nodes that run this demo's machines.
fn cgroups(pid: u32) -> Vec<PathBuf> {
    let children = |directory: &Path| -> Vec<_> {
        std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
    };
    let nodes = children(&std::env::temp_dir().join(format!("smartnode-demo-{pid}")));
    let machines: Vec<_> = nodes.iter().flat_map(|node| children(&node.join("machines"))).collect();
    let all = children(Path::new("/sys/fs/cgroup")).into_iter().flat_map(|one| children(&one).into_iter().chain([one]));
    let is_demo_machine = |group: &PathBuf| machines.iter().any(|machine| machine.file_name() == group.file_name());
    let node_groups = all.filter(|group| group.to_string_lossy().contains("/smartnode-"));
    node_groups
        .filter(|node| children(node).iter().flat_map(|tenant| children(tenant)).any(|it| is_demo_machine(&it)))
        .collect()
}

#[test]
#[ignore = "needs root and namespaces"]
fn demo_reports_all_steps_and_cleans_up() {
    let mut demo = Command::new(smartnode());
    demo.args(["demo", "--timeout", &timeout_arg(), "-o", "json"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let demo = demo.spawn().unwrap();
    let pid = demo.id();
    let (waiter, mut created) = (std::thread::spawn(|| demo.wait_with_output().unwrap()), BTreeSet::new());
    poll::within("the demo ends", 4 * deadline(), || {
        created.extend(cgroups(pid));
        waiter.is_finished().then_some(())
    });
    let output = waiter.join().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    for key in ["join_ms", "machine_start_ms", "detect_ms", "failover_ms", "move_outage_ms"] {
        assert!(report[key].is_u64(), "{key} is missing in {report}\n{stderr}");
    }
    assert_eq!(stderr.contains("unoptimized build"), cfg!(debug_assertions), "{stderr}");
    assert_eq!(demo_resources(pid), BTreeSet::new());
    assert!(!created.is_empty() && !created.iter().any(|group| group.exists()), "{created:?}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn app_demo_loses_no_requests_during_updates() {
    let mut demo = Command::new(smartnode());
    let demo = demo.args(["demo", "--app", "--timeout", &timeout_arg(), "-o", "json"]).stdin(Stdio::null());
    let output = demo.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((&report["update_failed"], &report["rollback_failed"]), (&0.into(), &0.into()), "{report}\n{stderr}");
    for key in ["update_requests", "rollback_requests", "death_requests", "orders"] {
        assert!(report[key].as_u64() > Some(0), "{key} in {report}\n{stderr}");
    }
}

#[test]
#[ignore = "needs root and namespaces"]
fn sites_demo_moves_without_losing_writes_and_cleans_up() {
    let mut demo = Command::new(smartnode());
    demo.args(["demo", "--sites", "--timeout", &timeout_arg(), "-o", "json"]).stdin(Stdio::null());
    let demo = demo.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (pid, output) = (demo.id(), demo.wait_with_output().unwrap());
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["move_lost_writes"], 0, "{report}\n{stderr}");
    for key in ["move_outage_ms", "standby_age_ms", "promote_ms"] {
        assert!(report[key].as_u64() > Some(0), "{key} in {report}\n{stderr}");
    }
    assert_eq!(demo_resources(pid), BTreeSet::new());
}

#[test]
#[ignore = "needs root and namespaces"]
fn interrupted_demo_cleans_up() {
    let mut demo = Command::new(smartnode());
    let mut demo = demo.arg("demo").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let pid = demo.id();
    let daemons = || demo_resources(pid).iter().filter(|trace| trace.starts_with("process")).count();
    poll::until_true("two nodes run", || daemons() >= 2);
    kill(Pid::from_raw(pid as i32), Signal::SIGINT).unwrap();
    let ended = || demo.try_wait().unwrap();
    let (status, _) = poll::until("the process exits", ended);
    assert_eq!(status.code(), Some(1));
    assert_eq!(demo_resources(pid), BTreeSet::new());
}
