//! Resource limits and isolation of machines.

use std::time::Duration;

use fabric::model::{MachineState, Restart};
use smartnode_runtime::traits::*;

use crate::world::{World, wait_until};

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn exceeding_memory_cap_kills_with_oom_reason() {
    let world = World::new();
    let mut launch = world.script_launch(1, "exec perl -e 'my $x = \"x\" x (1 << 28); sleep 60'");
    launch.spec.resources.burst_memory_bytes = Some(64 << 20);
    let id = world.start(&launch).await;
    let status = world.expect_state(id, MachineState::Exited).await;
    assert_eq!(status.exit_code, Some(137));
    assert_eq!(status.reason.as_deref(), Some("out of memory: killed at the limit of 64 MiB"));
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn fork_bomb_is_bounded_by_pids_max() {
    let world = World::new();
    let mut launch = world.script_launch(1, "i=0; while [ $i -lt 50 ]; do sleep 60 & i=$((i+1)); done; wait");
    launch.spec.resources.pids_max = 16;
    launch.spec.restart = Restart::Never;
    let id = world.start(&launch).await;
    wait_until("it has met the bound", async || {
        let text = std::fs::read_to_string(world.machine_dir(id).join("log")).unwrap_or_default();
        text.to_lowercase().contains("fork")
    })
    .await;
    world.runtime.stop(id, Duration::ZERO).await.unwrap();
    wait_until("no process is left", async || world.processes().is_empty()).await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn machine_root_is_unprivileged_on_the_host() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, "touch /mine; sleep 60")).await;
    // The machine sees only itself and cannot change kernel state.
    let script = "mount -t tmpfs none /tmp 2>&1; cat /proc/interrupts 2>&1 | wc -c; echo 1 2>&1 > /proc/sys/kernel/panic; \
                  stat -c %u /bin/sh; stat -c %u /mine; grep -c . /proc/net/dev; grep CapEff /proc/self/status; \
                  grep NoNewPrivs /proc/self/status; grep '^Seccomp:' /proc/self/status; cat /proc/self/oom_score_adj; \
                  cat /proc/sys/user/max_inotify_instances";
    let (out, _) = world.exec(id, &["sh", "-c", script]).await;
    assert!(out.contains("permission denied") || out.contains("not permitted"), "{out}");
    assert!(out.contains("Read-only file system") || out.contains("Permission denied"), "{out}");
    for line in ["\n0\nsh:", "\n0\n0\n", "CapEff:\t00000000a00425fb", "NoNewPrivs:\t0", "Seccomp:\t2", "700\n128\n"] {
        assert!(out.contains(line), "{line:?} in {out}");
    }
    // Only loopback: two header lines and one interface.
    assert!(out.contains("\n3\n"), "{out}");
    // The machine's files are owned by a uid that no host user has.
    use std::os::unix::fs::MetadataExt;
    let owner = std::fs::metadata(world.runtime.writable_layer(id).join("mine")).unwrap().uid();
    assert!(owner >= 0x1000_0000, "{owner}");
    let pid = world.runtime.status(id).await.unwrap().pid.unwrap();
    assert_eq!(std::fs::metadata(format!("/proc/{pid}")).unwrap().uid(), owner);
    // Another machine's root maps to a different uid.
    let other = world.start(&world.script_launch(2, "touch /mine; sleep 60")).await;
    let other_file = world.runtime.writable_layer(other).join("mine");
    wait_until("the other file is there", async || other_file.exists()).await;
    assert_ne!(std::fs::metadata(other_file).unwrap().uid(), owner);
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn image_symlink_cannot_escape_the_rootfs() {
    let world = World::new();
    let launch = world.script_launch(1, "sleep 60");
    let outside = world.data.join("outside");
    std::fs::create_dir(&outside).unwrap();
    let _ = std::fs::remove_dir_all(launch.rootfs.join("etc"));
    std::os::unix::fs::symlink(&outside, launch.rootfs.join("etc")).unwrap();
    let _ = world.runtime.start(&launch).await;
    assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 0);
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn cpu_is_capped_and_counted() {
    let world = World::new();
    let mut launch = world.script_launch(1, "while true; do :; done");
    launch.spec.resources.burst_cpu_millis = Some(200);
    let id = world.start(&launch).await;
    let started = tokio::time::Instant::now();
    wait_until("it has used 0.2 s", async || world.runtime.status(id).await.unwrap().cpu_micros > 200_000).await;
    // With a cap of 0.2 cores, using 0.2 s of CPU time takes about 1 s. The bound is lower because the first period's
    // quota can be used immediately.
    assert!(started.elapsed() > Duration::from_millis(600), "{:?}", started.elapsed());
    assert!(world.runtime.status(id).await.unwrap().memory_bytes > 0);
}
