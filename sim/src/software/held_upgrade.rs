//! Starts all hosts on the previous release and holds the feature level. Each restart then upgrades a host or rolls it
//! back. Late in the run, the upgrade is finalized if all hosts have the new version.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use smartnode_cluster::Cluster;

use crate::actor::Boot;
use crate::invariants::held_level::{self, HELD_LEVEL};
use crate::software::roster::Roster;

const INTERVAL: Duration = Duration::from_millis(250);
/// One in this many restarts installs the previous release.
const ROLLBACK_PERIOD: u64 = 5;

static PREVIOUS_VERSION: LazyLock<String> = LazyLock::new(|| format!("0.{HELD_LEVEL}.0"));

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Starting,
    Held,
    Finalized,
}

#[derive(Debug, Default)]
struct Progress {
    phase: Phase,
    /// Whether each host runs the new version, by host number.
    upgraded: BTreeMap<u64, bool>,
}

/// The workload. Clones share its state.
#[derive(Debug, Clone, Default)]
pub struct HeldUpgrade(Arc<Mutex<Progress>>);

impl HeldUpgrade {
    /// Selects the version for a new boot.
    pub fn install(&self, boot: &Boot, roster: &Roster) {
        let mut progress = self.0.lock();
        let is_new = match progress.phase {
            Phase::Starting => false,
            Phase::Held => !boot.seed.is_multiple_of(ROLLBACK_PERIOD),
            Phase::Finalized => true,
        };
        if progress.upgraded.insert(boot.host.0, is_new) == Some(true) && !is_new {
            roster.record_coverage("upgrade-rolled-back");
        }
    }

    pub fn version(&self, boot: &Boot) -> &'static str {
        let is_new = self.0.lock().upgraded.get(&boot.host.0) == Some(&true);
        if is_new { env!("CARGO_PKG_VERSION") } else { PREVIOUS_VERSION.as_str() }
    }

    pub fn is_finalized(&self) -> bool {
        self.0.lock().phase == Phase::Finalized
    }

    fn advance(&self, boot: &Boot, roster: &Roster) -> Phase {
        let mut progress = self.0.lock();
        let is_late = boot.recorder.world_us() > boot.calm_us / 10 * 9;
        if progress.phase == Phase::Held && is_late && progress.upgraded.values().all(|is_new| *is_new) {
            progress.phase = Phase::Finalized;
            roster.record_coverage("upgrade-finalized");
        }
        progress.phase
    }

    /// Runs on one node. Returns only after a violation.
    pub async fn run(&self, boot: &Boot, cluster: &Cluster, roster: &Roster) {
        let hold_command = |is_held| cluster.ledger().read(|state| state.level_hold_command(is_held));
        loop {
            let phase = self.advance(boot, roster);
            if phase == Phase::Finalized {
                if cluster.ledger().read(|state| state.is_level_held()) {
                    // The next pass retries.
                    let _ = cluster.submit(hold_command(false)).await;
                } else if let Some(confirmation) = cluster.ledger().upgrade_confirmation(true) {
                    let _ = cluster.submit(confirmation).await;
                }
            } else if let Some(violation) = cluster.ledger().read(held_level::check) {
                return boot.recorder.violation(&violation);
            } else if phase == Phase::Starting && cluster.submit(hold_command(true)).await.is_ok() {
                let mut progress = self.0.lock();
                progress.phase = progress.phase.max(Phase::Held);
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }
}
