//! Second line of defense for exclusive machines: the daemon fences (kills) those whose supervisor misses the lease
//! deadline.
//!
//! Normally the supervisor freezes or kills its machine in time. A hung supervisor (stopped, or blocked on a disk) does
//! neither, so its machine would keep running while another node takes it over. The daemon tracks the deadline that the
//! supervisor last confirmed and can kill both without cooperation. Fencing stays active during shutdown, which takes
//! several seconds.
//!
//! Deadlines do not help if all of a host's clocks stop, as in a paused VM: after resuming, its machines would run on a
//! lease that expired long ago. The node can only detect this when a peer reports having declared it dead. It then
//! freezes exclusive machines until it gets a new lease ([`freeze_on_revival`]).

use std::sync::Arc;
use std::time::Duration;

use fabric::limits::LEASE_TTL;
use fabric::{Clock, MachineId};
use smartnode_cluster::Cluster;
use smartnode_runtime::ObservedMachine;
use smartnode_runtime::traits::MachineLeases;
use tokio::task::JoinSet;

use super::lease::Lease;

/// A machine is fenced this long before its deadline: later than a working supervisor kills it (`LEASE_KILL_MARGIN`),
/// and early enough for the signals to arrive.
const FENCE_MARGIN: Duration = Duration::from_millis(250);
/// Maximum poll interval, so that a new deadline or a stopped clock is noticed in time.
const POLL_INTERVAL: Duration = Duration::from_millis(LEASE_TTL.as_millis() as u64 / 3);
/// Delay before fencing a machine again if it is still running.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Changes within this time are handled by one check.
const DEBOUNCE: Duration = Duration::from_millis(20);

#[derive(Debug, PartialEq, Eq)]
struct FencePlan {
    /// Machines whose deadline is about to expire.
    fence: Vec<MachineId>,
    /// Pause before the next check.
    next_check_in: Duration,
}

/// Selects the machines to fence at `now` (`CLOCK_BOOTTIME`). Includes machines reported as frozen, since the
/// supervisor may have hung before the kernel completed the freeze. The runtime skips machines that have no running
/// process.
fn decide(machines: &[ObservedMachine], now: Duration) -> FencePlan {
    let mut plan = FencePlan { fence: vec![], next_check_in: POLL_INTERVAL };
    for machine in machines.iter().filter(|machine| machine.exclusive && machine.is_up()) {
        let Some(deadline) = machine.lease_deadline else { continue };
        let remaining = deadline.saturating_sub(FENCE_MARGIN).saturating_sub(now);
        let frozen = machine.frozen.by_lease || machine.frozen.by_request;
        if remaining.is_zero() {
            plan.fence.push(machine.id);
        }
        // A frozen machine past its deadline only needs the regular poll.
        plan.next_check_in = match (remaining.is_zero(), frozen) {
            (true, true) => plan.next_check_in,
            (true, false) => plan.next_check_in.min(RETRY_DELAY),
            (false, _) => plan.next_check_in.min(remaining),
        };
    }
    plan
}

/// Fences exclusive machines whose lease deadline is about to expire. Runs until the future is dropped.
pub(crate) async fn run(runtime: Arc<dyn MachineLeases>, clock: Arc<dyn Clock>) {
    let mut changed = runtime.watch();
    loop {
        let next = match runtime.list().await {
            Ok(machines) => {
                let plan = decide(&machines, clock.boottime());
                fence_all(&runtime, plan.fence).await;
                plan.next_check_in
            }
            // The reconciler already logs this error.
            Err(_) => RETRY_DELAY,
        };
        tokio::select! {
            biased;
            () = tokio::time::sleep(next) => {}
            result = changed.changed() => {
                if result.is_err() {
                    return;
                }
                tokio::time::sleep(DEBOUNCE).await;
            }
        }
    }
}

/// Freezes exclusive machines whenever this node learns that it was declared dead. Returns on shutdown.
pub(crate) async fn freeze_on_revival(cluster: Cluster, lease: Lease) {
    let mut revivals = cluster.membership().rejoins();
    loop {
        let Some(Ok(())) = cluster.unless_shutdown(revivals.changed()).await else { return };
        lease.invalidate().await;
    }
}

/// Fences all machines at once, so that none waits for another.
async fn fence_all(runtime: &Arc<dyn MachineLeases>, machines: Vec<MachineId>) {
    let mut fences = JoinSet::new();
    for machine in machines {
        let runtime = runtime.clone();
        fences.spawn(async move {
            match runtime.fence(machine).await {
                Ok(false) => {}
                Ok(true) => tracing::error!(
                    machine = %machine.short(),
                    "killed a machine that was still running when its lease expired, to prevent two instances from \
                     running"
                ),
                Err(error) => tracing::error!(machine = %machine.short(), reason = %error, "failed to ensure that a machine is stopped after its lease expired"),
            }
        });
    }
    while fences.join_next().await.is_some() {}
}

#[cfg(test)]
mod tests {
    use fabric::limits::{LEASE_FREEZE_MARGIN, LEASE_KILL_MARGIN};
    use fabric::model::MachineState;

    use super::*;
    use smartnode_cluster::fixtures;

    fn millis(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn machine(number: u8, deadline_ms: u64) -> ObservedMachine {
        let id = MachineId([number; 16]);
        let running = fixtures::observed(fixtures::status(id, MachineState::Running));
        ObservedMachine { exclusive: true, lease_deadline: Some(millis(deadline_ms)), ..running }
    }

    fn is_fenced(machine: ObservedMachine, now: u64) -> bool {
        !decide(&[machine], millis(now)).fence.is_empty()
    }

    #[test]
    fn sleeps_until_just_before_the_first_deadline() {
        let two = [machine(1, 10_000), machine(2, 11_000)];
        assert_eq!(decide(&two, millis(0)), FencePlan { fence: vec![], next_check_in: POLL_INTERVAL });
        assert_eq!(decide(&two, millis(9_000)), FencePlan { fence: vec![], next_check_in: millis(750) });
        assert_eq!(decide(&two, millis(9_750)), FencePlan { fence: vec![two[0].id], next_check_in: RETRY_DELAY });
        // The lease was renewed in the meantime.
        assert_eq!(decide(&[machine(1, 16_000)], millis(9_750)).fence, []);
        assert_eq!(decide(&[], millis(9_750)), FencePlan { fence: vec![], next_check_in: POLL_INTERVAL });
    }

    #[test]
    fn supervisor_acts_first_and_frozen_machines_are_polled_normally() {
        assert!(FENCE_MARGIN < LEASE_KILL_MARGIN && LEASE_KILL_MARGIN < LEASE_FREEZE_MARGIN);
        let mut frozen = machine(1, 10_000);
        frozen.frozen.by_lease = true;
        frozen.status.state = MachineState::Frozen;
        assert_eq!(
            decide(&[frozen.clone()], millis(99_000)),
            FencePlan { fence: vec![frozen.id], next_check_in: POLL_INTERVAL }
        );
    }

    #[test]
    fn stopped_and_non_exclusive_machines_are_not_fenced() {
        assert!(is_fenced(machine(1, 10_000), 10_000));
        assert!(!is_fenced(ObservedMachine { exclusive: false, ..machine(1, 10_000) }, 10_000));
        assert!(!is_fenced(ObservedMachine { lease_deadline: None, ..machine(1, 10_000) }, 10_000));
        let mut down = machine(1, 10_000);
        down.status.state = MachineState::Failed;
        assert!(!is_fenced(down, 10_000));
    }
}
