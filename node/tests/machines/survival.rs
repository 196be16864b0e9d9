//! Tests recovery after the daemon, a supervisor or a machine dies.

use std::time::Duration;

use fabric::model::{MachineState, Restart};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use smartnode_runtime::RuntimeError;
use smartnode_runtime::traits::*;

use crate::world::{NOW, World, wait_until};

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn new_daemon_adopts_running_machines() {
    let mut world = World::new();
    let id =
        world.start(&world.script_launch(1, "trap 'exit 4' TERM; echo ready; while true; do sleep 0.02; done")).await;
    world.expect_line(id, "ready").await;
    let stopped = world.start(&world.script_launch(2, "exit 9")).await;
    world.expect_state(stopped, MachineState::Exited).await;
    let before = world.runtime.status(id).await.unwrap();
    let successor = world.new_daemon();
    // A sweep before the first listing must not mistake running machines for leftovers.
    successor.sweep(NOW, Duration::ZERO).await.unwrap();
    let found = successor.list().await.unwrap();
    assert_eq!(found.iter().map(|observed| observed.id).collect::<Vec<_>>(), [id, stopped]);
    assert_eq!((found[0].status.pid, found[0].status.started_ms), (before.pid, before.started_ms));
    assert_eq!((found[0].epoch, found[0].is_up()), (1, true));
    assert_eq!((found[1].status.exit_code, found[1].is_up()), (Some(9), false));
    drop(std::mem::replace(&mut world.runtime, successor));
    // Starting a running machine is a no-op.
    world.runtime.start(&world.script_launch(1, "")).await.unwrap();
    assert_eq!(world.runtime.status(id).await.unwrap().pid, before.pid);
    let mut later = world.script_launch(1, "");
    later.epoch = 2;
    assert!(matches!(world.runtime.start(&later).await, Err(RuntimeError::State { .. })));
    world.runtime.stop(id, Duration::from_secs(10)).await.unwrap();
    assert_eq!(world.runtime.status(id).await.unwrap().exit_code, Some(4));
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn corrupt_launch_record_of_running_machine_is_rewritten() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, "sleep 4321")).await;
    let before = world.runtime.list().await.unwrap();
    let record = world.machine_dir(id).join("launch");
    let original = std::fs::read(&record).unwrap();
    std::fs::write(&record, b"rot").unwrap();
    let found = world.new_daemon().list().await.unwrap();
    assert_eq!((found[0].epoch, found[0].image), (1, before[0].image));
    assert!(found[0].is_up());
    assert_eq!(std::fs::read(&record).unwrap(), original);
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn a_machine_dies_with_its_supervisor() {
    let world = World::new();
    let mut launch = world.script_launch(1, "sleep 4321");
    launch.spec.restart = Restart::Always;
    let id = world.start(&launch).await;
    kill(Pid::from_raw(world.supervisor_pid(id)), Signal::SIGKILL).unwrap();
    let status = world.expect_state(id, MachineState::Failed).await;
    assert!(status.reason.unwrap().contains("supervisor process was killed"));
    wait_until("no process is left", async || world.processes().is_empty()).await;
    assert_eq!(world.cgroups(), Default::default());
    // The machine can be started again.
    world.start(&launch).await;
    world.expect_state(id, MachineState::Running).await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn processes_can_open_stdout_and_stderr_by_path() {
    let world = World::new();
    let id =
        world.start(&world.script_launch(1, "echo one > /dev/stdout; echo two > /proc/self/fd/2; sleep 4321")).await;
    world.expect_line(id, "one").await;
    world.expect_line(id, "two").await;
    // Background jobs in containers often log by writing to PID 1's stdout.
    world.exec(id, &["sh", "-c", "echo three > /proc/1/fd/1"]).await;
    world.expect_line(id, "three").await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn a_machine_outlives_its_log_writer() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, "n=0; while true; do n=$((n+1)); echo $n; sleep 0.02; done")).await;
    world.expect_line(id, "3").await;
    let before = world.runtime.status(id).await.unwrap();
    let writer = world.child_pid(world.supervisor_pid(id), "smartnode-log").expect("it has a log writer");
    kill(Pid::from_raw(writer), Signal::SIGKILL).unwrap();
    let last = world.log(id).await.last().and_then(|line| line.text.parse::<u32>().ok()).unwrap();
    world.expect_line(id, &(last + 20).to_string()).await;
    let after = world.runtime.status(id).await.unwrap();
    assert_eq!((after.pid, after.restarts), (before.pid, before.restarts));
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn a_frozen_machine_dies_with_its_supervisor_even_without_a_daemon() {
    let mut world = World::new();
    let id = world.start(&world.script_launch(1, "sleep 4321")).await;
    world.runtime.freeze(id).await.unwrap();
    let supervisor = world.supervisor_pid(id);
    // Replace the daemon with one that has not adopted the machine, so that nothing watches the supervisor.
    world.runtime = world.new_daemon();
    kill(Pid::from_raw(supervisor), Signal::SIGKILL).unwrap();
    wait_until("the supervisor is gone", async || {
        let stat = std::fs::read_to_string(format!("/proc/{supervisor}/stat")).unwrap_or_default();
        stat.is_empty() || stat.contains(") Z ")
    })
    .await;
    let found = world.runtime.list().await.unwrap();
    assert_eq!(found[0].status.state, MachineState::Failed);
    wait_until("no process is left", async || world.processes().is_empty()).await;
    assert_eq!(world.cgroups(), Default::default());
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn frozen_machine_dies_with_its_supervisor_while_daemon_hangs() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, "sleep 4321")).await;
    world.runtime.freeze(id).await.unwrap();
    // Kill the supervisor from another thread while the daemon is blocked.
    let supervisor = world.supervisor_pid(id);
    let killer = std::thread::spawn({
        let groups = world.cgroups();
        move || {
            kill(Pid::from_raw(supervisor), Signal::SIGKILL).unwrap();
            let started = std::time::Instant::now();
            while groups.iter().any(|group| group.exists()) && started.elapsed() < fabric::testing::deadline() {
                std::thread::yield_now();
            }
            groups.iter().all(|group| !group.exists())
        }
    });
    // The test's runtime has one thread, so this blocking join stalls the daemon.
    assert!(killer.join().unwrap(), "its control groups are still there");
    wait_until("no process is left", async || world.processes().is_empty()).await;
    world.expect_state(id, MachineState::Failed).await;
    // Cleanup after the killed machine must not affect a new run of it.
    world.start(&world.script_launch(1, "sleep 4321")).await;
    world.expect_state(id, MachineState::Running).await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn new_daemon_times_out_hung_supervisors_in_parallel() {
    let mut world = World::new();
    let mut ids = Vec::new();
    for number in 1..=4 {
        let id = world.start(&world.script_launch(number, "sleep 4321")).await;
        world.expect_state(id, MachineState::Running).await;
        ids.push(id);
    }
    ids[1..].iter().for_each(|id| kill(Pid::from_raw(world.supervisor_pid(*id)), Signal::SIGSTOP).unwrap());
    let started = std::time::Instant::now();
    world.runtime = world.new_daemon();
    let found = world.runtime.list().await.unwrap();
    let took = started.elapsed();
    // Each hung supervisor times out after five seconds, so handling them one by one would take fifteen.
    assert!((Duration::from_secs(5)..fabric::testing::scaled(Duration::from_secs(10))).contains(&took), "{took:?}");
    let up: Vec<_> = found.iter().filter(|machine| machine.is_up()).map(|machine| machine.id).collect();
    assert_eq!((up, found.len()), (ids[..1].to_vec(), 4), "who hangs is ended, and no other");
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn sweep_removes_only_expired_quarantined_disks() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, "echo once > /mark; sleep 4321")).await;
    world.runtime.quarantine(id, NOW).await.unwrap();
    let quarantine = world.data.join("quarantine");
    let old = quarantine.join(format!("{id}-1-1700000000-1700000000"));
    std::fs::create_dir_all(old.join("upper/deep")).unwrap();
    std::fs::create_dir(quarantine.join("notes")).unwrap();
    world.runtime.sweep(NOW, Duration::from_secs(7 * 24 * 3600)).await.unwrap();
    assert!(!old.exists() && quarantine.join("notes").exists());
    assert_eq!(std::fs::read_dir(&quarantine).unwrap().count(), 2, "the disk of today is kept");
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn orphaned_processes_are_reaped_and_killed() {
    let world = World::new();
    let script = "(sleep 0.05; echo orphan) & (sleep 4321 &) ; echo done; sleep 0.3";
    let id = world.start(&world.script_launch(1, script)).await;
    let status = world.expect_state(id, MachineState::Exited).await;
    assert_eq!(status.exit_code, Some(0));
    world.expect_line(id, "orphan").await;
    wait_until("no process is left", async || world.processes().is_empty()).await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn cleanup_handles_damaged_records_and_spares_foreign_data() {
    let mut world = World::new();
    let id = world.start(&world.script_launch(1, "exit 0")).await;
    world.expect_state(id, MachineState::Exited).await;
    std::fs::write(world.machine_dir(id).join("launch"), b"rubbish").unwrap();
    std::fs::create_dir(world.data.join("machines/notes")).unwrap();
    // One orphaned cgroup of this node, and one of another node.
    let roots = ["/sys/fs/cgroup/freezer", "/sys/fs/cgroup"];
    let root = roots.iter().find(|root| std::path::Path::new(root).is_dir()).unwrap();
    let left_over = std::path::Path::new(root).join(world.cgroup_prefix()).join("abandoned");
    let foreign = std::path::Path::new(root).join(format!("{}x", world.cgroup_prefix())).join("theirs");
    // Retry, since the supervisor of the exited machine may remove the empty parent cgroup concurrently.
    wait_until("a group is left over", async || std::fs::create_dir_all(&left_over).is_ok()).await;
    std::fs::create_dir_all(&foreign).unwrap();
    world.runtime = world.new_daemon();
    let found = world.runtime.list().await.unwrap();
    assert_eq!(found.len(), 1);
    assert!(found[0].status.reason.as_ref().unwrap().contains("damaged"));
    world.runtime.sweep(NOW, Duration::ZERO).await.unwrap();
    assert!(!left_over.exists() && foreign.exists());
    std::fs::remove_dir(&foreign).unwrap();
    std::fs::remove_dir(foreign.parent().unwrap()).unwrap();
    world.runtime.destroy(id).await.unwrap();
    assert!(world.data.join("machines/notes").exists());
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn concurrent_list_and_sweep_do_not_disturb_machines() {
    let world = World::new();
    let runtime = world.runtime.clone();
    let poller = tokio::spawn(async move {
        loop {
            runtime.list().await.unwrap();
            runtime.sweep(NOW, Duration::ZERO).await.unwrap();
            tokio::task::yield_now().await;
        }
    });
    for round in 0..3 {
        for n in 1..=8 {
            let launch = world.script_launch(n, if n % 2 == 0 { "exit 0" } else { "sleep 60" });
            world.runtime.start(&launch).await.unwrap_or_else(|error| panic!("round {round}, {n}: {error}"));
        }
        for n in (1..=8).step_by(2) {
            let id = world.script_launch(n, "").id;
            world.expect_state(id, MachineState::Running).await;
            world.runtime.stop(id, Duration::ZERO).await.unwrap();
        }
    }
    poller.abort();
}
