//! Limits that change while a machine runs.

use std::fs;

use fabric::MachineId;
use fabric::model::{MachineState, Resources, Restart};
use smartnode_runtime::traits::*;
use smartnode_runtime::{Limits, RuntimeError};

use crate::world::{World, wait_until};

/// Reads a machine's cgroup file, given its v2 and v1 names.
fn cgroup_file(world: &World, id: MachineId, names: [&str; 2]) -> String {
    let groups = world.cgroups().into_iter().filter(|group| group.ends_with(id.to_string()));
    let mut files = groups.flat_map(|group| names.map(|name| group.join(name)));
    files.find_map(|file| fs::read_to_string(file).ok()).unwrap_or_default().trim().to_owned()
}

fn limits(burst_cpu_millis: u32, burst_memory_mib: u64) -> Limits {
    let (memory_bytes, cap) = (32 << 20, burst_memory_mib << 20);
    let caps = (Some(burst_cpu_millis), Some(cap));
    let resources =
        Resources { memory_bytes, burst_cpu_millis: caps.0, burst_memory_bytes: caps.1, ..Resources::default() };
    Limits { resources, restart: Restart::Always }
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn resize_changes_limits_without_restarting_processes() {
    let world = World::new();
    let script = "exec perl -e '$| = 1; $n = 48 << 20; $x = \"x\" x $n; print \"ready\\n\"; sleep 999'";
    let mut launch = world.script_launch(1, script);
    launch.spec.resources = limits(500, 256).resources;
    let id = world.start(&launch).await;
    world.expect_line(id, "ready").await;
    let before = world.expect_state(id, MachineState::Running).await;
    for (cores, memory) in [(1_500, 512), (700, 200)] {
        let wanted = limits(cores, memory);
        world.runtime.resize(id, wanted).await.unwrap();
        assert_eq!(cgroup_file(&world, id, ["memory.max", "memory.limit_in_bytes"]), (memory << 20).to_string());
        let quota = cgroup_file(&world, id, ["cpu.max", "cpu.cfs_quota_us"]);
        assert_eq!(quota.split(' ').next(), Some((cores * 100).to_string().as_str()));
        let listed = world.new_daemon().list().await.unwrap();
        assert_eq!(listed[0].limits, Some(wanted), "the next daemon knows");
    }
    // The memory cap cannot drop below current usage; the rest of the request still applies.
    let result = world.runtime.resize(id, limits(900, 36)).await;
    assert!(matches!(result, Err(RuntimeError::State { .. })), "{result:?}");
    assert_eq!(cgroup_file(&world, id, ["memory.max", "memory.limit_in_bytes"]), (200 << 20).to_string());
    let after = world.expect_state(id, MachineState::Running).await;
    assert_eq!((after.pid, after.restarts), (before.pid, 0));
    // The resize also changed the restart policy from never to always.
    let pid = nix::unistd::Pid::from_raw(after.pid.unwrap() as i32);
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    wait_until("it is started again", async || world.runtime.status(id).await.unwrap().restarts == 1).await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn oom_score_of_a_running_machine_can_be_changed() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, "sleep 999 & wait")).await;
    let score = |pid: u32| fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap().trim().to_owned();
    let pid = world.expect_state(id, MachineState::Running).await.pid.unwrap();
    for (wanted, expected) in [(1_000, "1000"), (100, "100")] {
        world.runtime.set_oom_score(id, wanted).await.unwrap();
        assert_eq!(score(pid), expected);
    }
}
