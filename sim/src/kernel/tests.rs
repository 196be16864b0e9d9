use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use fabric::limits::LEASE_TTL;
use fabric::model::{ImageConfig, MachineSpec};
use smartnode_runtime::SecretFiles;
use smartnode_runtime::traits::{MachineDisks, MachineLeases, MachineLifecycle};

use super::*;
use crate::power::PowerSwitch;

/// A clock that a test sets, in seconds.
#[derive(Debug, Default)]
struct ManualClock(AtomicU64);

impl Clock for ManualClock {
    fn boottime(&self) -> Duration {
        Duration::from_secs(self.0.load(Ordering::Relaxed))
    }
    fn wall(&self) -> Duration {
        self.boottime()
    }
}

fn launch(lease_deadline: Option<Duration>) -> Launch {
    let spec = MachineSpec { exclusive: lease_deadline.is_some(), ..MachineSpec::new("image".parse().unwrap()) };
    Launch {
        id: MachineId([1; 16]),
        epoch: 1,
        requested_restarts: 0,
        tenant: "default".parse().unwrap(),
        name: "m".parse().unwrap(),
        spec,
        image: Digest([0; 32]),
        rootfs: PathBuf::new(),
        config: ImageConfig::default(),
        resolvers: Vec::new(),
        lease_deadline,
        secrets: SecretFiles::default(),
    }
}

fn paused_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

#[test]
fn machines_survive_daemon_restart_but_not_power_cut() {
    let (kernel, clock, switch) = (Kernel::default(), Arc::new(ManualClock::default()), PowerSwitch::default());
    let first = kernel.attach(clock.clone(), switch.on(), None);
    paused_runtime().block_on(first.start(&launch(None))).unwrap();
    switch.off();
    assert!(paused_runtime().block_on(first.list()).is_err(), "the first daemon is gone");
    let second = kernel.attach(clock.clone(), switch.on(), None);
    assert!(paused_runtime().block_on(second.list()).unwrap()[0].is_up());
    kernel.power_cut();
    let found = paused_runtime().block_on(second.list()).unwrap();
    assert!(!found[0].is_up() && kernel.running(clock.boottime()).is_empty());
}

#[test]
fn restoring_quarantined_disk_quarantines_the_current_one() {
    let (kernel, clock, switch) = (Kernel::default(), Arc::new(ManualClock::default()), PowerSwitch::default());
    let runtime = kernel.attach(clock, switch.on(), None);
    let (first, next) = (launch(None), Launch { epoch: 2, ..launch(None) });
    let now = DualTimestamp { host: Duration::ZERO, ledger: Duration::from_secs(5) };
    paused_runtime().block_on(async {
        runtime.prepare(&first).await.unwrap();
        runtime.quarantine(first.id, now).await.unwrap();
        runtime.prepare(&next).await.unwrap();
        let old = runtime.quarantined_disks().await.unwrap().remove(0);
        runtime.restore_disk(&old.id, &next, now).await.unwrap();
        assert_eq!(runtime.content(first.id), Some(DiskContent { created_epoch: 1, writes: 0 }));
        let quarantined = runtime.quarantined_disks().await.unwrap();
        assert_eq!(quarantined.iter().map(|disk| disk.epoch).collect::<Vec<_>>(), [2], "the other one is kept now");
        runtime.delete_disk(&quarantined[0].id).await.unwrap();
        assert!(matches!(runtime.delete_disk(&quarantined[0].id).await, Err(RuntimeError::NoDisk(_))));
    });
}

#[test]
fn expired_lease_freezes_machine_without_the_daemon() {
    let (kernel, clock, switch) = (Kernel::default(), Arc::new(ManualClock::default()), PowerSwitch::default());
    let runtime = kernel.attach(clock.clone(), switch.on(), None);
    let id = launch(None).id;
    paused_runtime().block_on(runtime.start(&launch(Some(LEASE_TTL)))).unwrap();
    assert_eq!(kernel.running(LEASE_TTL - Duration::from_secs(2)).len(), 1);
    assert_eq!(kernel.running(LEASE_TTL - Duration::from_secs(1)).len(), 0);
    paused_runtime().block_on(runtime.renew(id, 2 * LEASE_TTL, false)).unwrap();
    assert_eq!(kernel.running(LEASE_TTL).len(), 0, "it stays frozen until it is thawed");
    paused_runtime().block_on(runtime.renew(id, 2 * LEASE_TTL, true)).unwrap();
    assert_eq!(kernel.running(LEASE_TTL).len(), 1);
    paused_runtime().block_on(runtime.freeze(id)).unwrap();
    paused_runtime().block_on(runtime.renew(id, 3 * LEASE_TTL, true)).unwrap();
    assert_eq!(kernel.running(LEASE_TTL).len(), 0, "a renewal never undoes a freeze by order");
}

#[test]
fn hung_supervisor_misses_deadline_and_queues_commands() {
    let (kernel, clock, switch) = (Kernel::default(), Arc::new(ManualClock::default()), PowerSwitch::default());
    let runtime = kernel.attach(clock.clone(), switch.on(), None);
    let id = launch(None).id;
    paused_runtime().block_on(runtime.start(&launch(Some(LEASE_TTL)))).unwrap();
    kernel.hang_supervisors();
    assert_eq!(kernel.running(2 * LEASE_TTL).len(), 1, "its deadline goes by");
    let result = paused_runtime().block_on(runtime.freeze(id));
    assert!(matches!(result, Err(RuntimeError::Timeout { what: "freeze", .. })), "{result:?}");
    assert_eq!(kernel.running(Duration::ZERO).len(), 1);
    kernel.resume_supervisors(Duration::ZERO);
    assert_eq!(kernel.running(Duration::ZERO).len(), 0, "its messages were queued");
    paused_runtime().block_on(runtime.thaw(id)).unwrap();
    kernel.hang_supervisors();
    assert!(paused_runtime().block_on(runtime.fence(id)).unwrap(), "the daemon needs no answer to kill");
    assert!(!paused_runtime().block_on(runtime.list()).unwrap()[0].is_up());
}
