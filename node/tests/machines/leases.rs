//! Freezing machines, on request and on lease expiry.

use std::time::Duration;

use fabric::MachineId;
use fabric::limits::{LEASE_FREEZE_MARGIN, LEASE_KILL_MARGIN};
use fabric::model::MachineState;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use smartnode_runtime::traits::*;
use smartnode_runtime::{Launch, ObservedMachine, RuntimeError};

use crate::world::{World, boottime, wait_until};

/// A script that appends the uptime to a file on every tick.
const HEARTBEAT: &str = "while true; do read up rest < /proc/uptime; \
                         echo $up >> /beats; sleep 0.02; done";

/// A lease that expires during the test, but leaves a loaded host enough time to start the machine.
fn short_ttl() -> Duration {
    LEASE_FREEZE_MARGIN + fabric::testing::scaled(Duration::from_secs(4))
}

fn exclusive_launch(world: &World, ttl: Duration) -> Launch {
    let mut launch = world.script_launch(1, HEARTBEAT);
    launch.spec.exclusive = true;
    launch.lease_deadline = Some(boottime() + ttl);
    launch
}

fn read_heartbeats(world: &World, id: MachineId) -> Vec<f64> {
    let text = std::fs::read_to_string(world.runtime.writable_layer(id).join("beats")).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

async fn observed(world: &World, id: MachineId) -> ObservedMachine {
    world.runtime.list().await.unwrap().into_iter().find(|observed| observed.id == id).unwrap()
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn frozen_machine_makes_no_progress_until_thawed() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, HEARTBEAT)).await;
    wait_until("it beats", async || read_heartbeats(&world, id).len() > 3).await;
    world.runtime.freeze(id).await.unwrap();
    let before = read_heartbeats(&world, id);
    assert_eq!(world.expect_state(id, MachineState::Frozen).await.state, MachineState::Frozen);
    assert!(matches!(world.runtime.exec(id, &["id".into()]).await, Err(RuntimeError::State { .. })));
    // A second machine shows that time passes while this one is frozen.
    let other = world.start(&world.script_launch(2, HEARTBEAT)).await;
    wait_until("the other beats", async || read_heartbeats(&world, other).len() > 5).await;
    assert_eq!(read_heartbeats(&world, id), before);
    world.runtime.thaw(id).await.unwrap();
    wait_until("it beats again", async || read_heartbeats(&world, id).len() > before.len()).await;
    // Stopping a frozen machine skips the grace period.
    world.runtime.freeze(id).await.unwrap();
    world.runtime.stop(id, Duration::from_secs(60)).await.unwrap();
    assert_eq!(world.runtime.status(id).await.unwrap().state, MachineState::Stopped);
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn continuously_forking_machine_can_be_frozen() {
    let world = World::new();
    let id = world.start(&world.script_launch(1, "while true; do (sleep 0.001 &); id > /dev/null; done")).await;
    for _ in 0..100 {
        world.runtime.freeze(id).await.unwrap();
        world.runtime.thaw(id).await.unwrap();
    }
    for n in 2..30 {
        // Freeze right after the start, during the process's first fork.
        let id = world.start(&world.script_launch(n, "sleep 60")).await;
        world.runtime.freeze(id).await.unwrap();
        world.runtime.destroy(id).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn expiring_lease_freezes_in_time_and_renewal_thaws() {
    let world = World::new();
    let launch = exclusive_launch(&world, short_ttl());
    let deadline = launch.lease_deadline.unwrap();
    let id = world.start(&launch).await;
    world.expect_state(id, MachineState::Frozen).await;
    let frozen_at = boottime();
    assert!(frozen_at >= deadline - LEASE_FREEZE_MARGIN, "not before it has to");
    assert!(frozen_at < deadline - LEASE_KILL_MARGIN, "{:?} before the end", deadline - frozen_at);
    wait_until("the lease is long over", async || boottime() > deadline + Duration::from_millis(300)).await;
    let last = *read_heartbeats(&world, id).last().unwrap();
    assert!(last <= (deadline - LEASE_KILL_MARGIN).as_secs_f64() + 0.01, "the last beat {last}, the end {deadline:?}");
    assert!(observed(&world, id).await.frozen.by_lease);

    // A renewal without the thaw flag leaves the machine frozen.
    world.runtime.renew(id, boottime() + Duration::from_secs(30), false).await.unwrap();
    assert!(observed(&world, id).await.frozen.by_lease);
    let pid = world.runtime.status(id).await.unwrap().pid;
    world.runtime.renew(id, boottime() + Duration::from_secs(30), true).await.unwrap();
    world.expect_state(id, MachineState::Running).await;
    assert!(!world.runtime.fence(id).await.unwrap(), "a fence that was decided before the renewal killed the machine");
    assert_eq!(world.runtime.status(id).await.unwrap().pid, pid);
    let count = read_heartbeats(&world, id).len();
    wait_until("it beats again", async || read_heartbeats(&world, id).len() > count).await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn manual_freeze_and_lease_freeze_are_independent() {
    let world = World::new();
    let id = world.start(&exclusive_launch(&world, short_ttl())).await;
    world.runtime.freeze(id).await.unwrap();
    world.runtime.renew(id, boottime() + short_ttl(), true).await.unwrap();
    assert_eq!(world.runtime.status(id).await.unwrap().state, MachineState::Frozen);
    wait_until("the lease has run out", async || observed(&world, id).await.frozen.by_lease).await;
    world.runtime.thaw(id).await.unwrap();
    let current = observed(&world, id).await;
    assert!(current.frozen.by_lease && current.status.state == MachineState::Frozen, "{current:?}");
    world.runtime.renew(id, boottime() + Duration::from_secs(9), true).await.unwrap();
    world.expect_state(id, MachineState::Running).await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn shortened_lease_deadline_is_enforced() {
    let world = World::new();
    let id = world.start(&exclusive_launch(&world, Duration::from_secs(60))).await;
    let shorter = boottime() + Duration::from_secs(9);
    world.runtime.shorten_lease(id, shorter).await.unwrap();
    world.runtime.shorten_lease(id, shorter + Duration::from_secs(9)).await.unwrap();
    assert_eq!(observed(&world, id).await.lease_deadline, Some(shorter), "never longer by this");
    assert_eq!(world.new_daemon().list().await.unwrap()[0].lease_deadline, Some(shorter), "by its supervisor's word");
    world.runtime.shorten_lease(id, boottime() + LEASE_FREEZE_MARGIN).await.unwrap();
    world.expect_state(id, MachineState::Frozen).await;
    assert!(observed(&world, id).await.frozen.by_lease);
    world.runtime.renew(id, boottime() + Duration::from_secs(9), true).await.unwrap();
    world.expect_state(id, MachineState::Running).await;
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn machine_with_hung_supervisor_is_fenced_and_stopped() {
    let world = World::new();
    let hang = |id| kill(Pid::from_raw(world.supervisor_pid(id)), Signal::SIGSTOP).unwrap();
    let id = world.start(&exclusive_launch(&world, short_ttl())).await;
    hang(id);
    let deadline = observed(&world, id).await.lease_deadline.unwrap();
    wait_until("the lease is over and it still beats", async || {
        read_heartbeats(&world, id).last().is_some_and(|beat| *beat > deadline.as_secs_f64())
    })
    .await;
    assert!(world.runtime.fence(id).await.unwrap());
    assert!(
        world.expect_state(id, MachineState::Failed).await.reason.unwrap().contains("supervisor process was killed")
    );
    assert!(observed(&world, id).await.lost);
    wait_until("no process is left", async || world.processes().is_empty()).await;
    assert!(!world.runtime.fence(id).await.unwrap(), "it is down");

    // A frozen machine needs no fencing. It can still be stopped despite its hung supervisor.
    let id = world.start(&exclusive_launch(&world, Duration::from_secs(60))).await;
    world.runtime.freeze(id).await.unwrap();
    hang(id);
    assert!(!world.runtime.fence(id).await.unwrap());
    world.runtime.stop(id, Duration::ZERO).await.unwrap();
    assert!(!observed(&world, id).await.is_up());
    wait_until("no process is left", async || world.processes().is_empty()).await;
    assert_eq!(world.cgroups(), Default::default());
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn machine_killed_by_lease_expiry_is_reported_as_failed() {
    let world = World::new();
    let launch = exclusive_launch(&world, short_ttl());
    let (id, deadline) = (world.start(&launch).await, launch.lease_deadline.unwrap());
    // Suspend the supervisor until the lease has expired, when it is too late to freeze the machine.
    let signal = |signal| kill(Pid::from_raw(world.supervisor_pid(id)), signal).unwrap();
    signal(Signal::SIGSTOP);
    wait_until("the lease is over", async || boottime() > deadline).await;
    signal(Signal::SIGCONT);
    let status = world.expect_state(id, MachineState::Failed).await;
    assert!(status.reason.unwrap().contains("could not be frozen"));
    assert_eq!(status.exit_code, Some(137));
}

#[tokio::test]
#[ignore = "needs root and namespaces"]
async fn exclusive_machine_does_not_start_without_a_lease() {
    let world = World::new();
    let mut launch = exclusive_launch(&world, Duration::from_millis(100));
    let error = world.runtime.start(&launch).await.unwrap_err();
    assert!(error.to_string().contains("lease expired"), "{error}");
    assert_eq!(world.runtime.status(launch.id).await.unwrap().state, MachineState::Stopped, "it has not failed");
    launch.lease_deadline = None;
    assert!(matches!(world.runtime.start(&launch).await, Err(RuntimeError::Start { .. })));
    launch.spec.exclusive = false;
    let id = world.start(&launch).await;
    let error = world.runtime.renew(id, boottime() + Duration::from_secs(9), true).await.unwrap_err();
    assert!(error.to_string().contains("not exclusive"), "{error}");
}
