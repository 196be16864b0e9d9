//! Checks this node's machines, volumes and host. The ids of unhealthy resources are gossiped, so that other nodes
//! request details only for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{MachineRecord, MachineState, MachineStatus, NodeCondition};
use fabric::{Credentials, Disk, MachineId, NodeKey};
use raft_store::state::unsettled_move;
use smartnode_cluster::clock_ahead_ms;
use smartnode_runtime::ObservedMachine;

use super::machines::{check_status, should_run};
use crate::handle::Telemetry;

/// How long a machine may be down before it is reported: it may be starting or moving.
const START_GRACE: Duration = Duration::from_secs(30);
/// Replaces [`START_GRACE`] while a possibly large image and disk are prepared.
const PREPARE_GRACE: Duration = Duration::from_secs(300);
/// A clock offset from other nodes larger than this, in either direction, raises an alert because it makes timestamps
/// misleading.
const CLOCK_OFFSET_MAX_MS: i64 = 1_000;
/// Interval between clock and certificate checks.
const HOST_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which the host's clock is compared with cluster time, which needs no RPC.
const SKEW_INTERVAL: Duration = Duration::from_secs(2);
/// A difference from cluster time larger than this is reported without waiting for `HOST_CHECK_INTERVAL`.
const SKEW_MAX_MS: i64 = 5_000;
/// A certificate is reported once its renewal is overdue by this long.
const RENEWAL_GRACE: Duration = Duration::from_secs(3_600);

/// Tracks how long local machines have been down. Only this node has that information.
#[derive(Debug, Default)]
pub struct DowntimeTracker(BTreeMap<MachineId, Duration>);

impl DowntimeTracker {
    /// Returns the unhealthy machines among `wanted`, which maps each machine that should run to its epoch. `statuses`
    /// must come from a poll of all those machines.
    pub fn update(
        &mut self,
        (now, now_ms): (Duration, u64),
        wanted: &BTreeMap<MachineId, u64>,
        statuses: &BTreeMap<MachineId, MachineStatus>,
    ) -> BTreeSet<MachineId> {
        self.0.retain(|id, _| wanted.contains_key(id));
        let unhealthy = |(id, epoch): (&MachineId, &u64)| {
            let status = statuses.get(id).filter(|status| status.epoch == *epoch);
            let state = status.map(|status| status.state);
            if state == Some(MachineState::Running) {
                self.0.remove(id);
            }
            let grace = if state == Some(MachineState::Preparing) { PREPARE_GRACE } else { START_GRACE };
            let is_slow =
                state != Some(MachineState::Running) && now.saturating_sub(*self.0.entry(*id).or_insert(now)) >= grace;
            (is_slow || status.is_some_and(|status| check_status(status, now_ms).is_some())).then_some(*id)
        };
        wanted.iter().filter_map(unhealthy).collect()
    }
}

impl Telemetry {
    /// Checks machines and volumes and records their problems in this node's condition.
    pub fn check_local(&self, observed: &[ObservedMachine], downtime: &mut DowntimeTracker) {
        let cluster = &self.cluster;
        let is_settled = |record: &&MachineRecord| {
            should_run(record)
                && record.placement.is_some_and(|at| at.active_move.is_none() && unsettled_move(&at).is_none())
        };
        let wanted: BTreeMap<MachineId, u64> = cluster.ledger().read(|state| {
            state.machines_on(cluster.me()).filter(is_settled).map(|record| (record.id, record.epoch)).collect()
        });
        let volumes = self.volumes.degraded_here().into_iter().collect();
        let statuses =
            self.agent.statuses_with_reasons(observed.iter().filter(|machine| wanted.contains_key(&machine.id)));
        let statuses = statuses.into_iter().map(|status| (status.id, status)).collect();
        let now = cluster.clock().boottime();
        let mut machines = downtime.update((now, cluster.now_ms()), &wanted, &statuses);
        machines.extend(wanted.keys().filter(|machine| self.logs.has_lost_lines(**machine, now)));
        let closed_ingress_ports = self.ingress.closed_ports();
        let has_invalid_acme_config = self.ingress.has_invalid_acme_config();
        self.conditions.send_if_modified(|current| {
            let updated =
                NodeCondition { machines, volumes, closed_ingress_ports, has_invalid_acme_config, ..current.clone() };
            std::mem::replace(current, updated) != *current
        });
    }

    /// The node condition to gossip.
    pub fn gossiped_condition(&self) -> NodeCondition {
        self.conditions.borrow().clone()
    }
}

/// Checks this host's clock and the node certificate until the node stops.
pub(crate) async fn watch_host(telemetry: Arc<Telemetry>) {
    let cluster = &telemetry.cluster;
    let (mut checked_at, mut was_skewed) = (cluster.clock().boottime(), false);
    loop {
        if !smartnode_cluster::sleep_or_shutdown(cluster, SKEW_INTERVAL).await {
            return;
        }
        let skew = Some(cluster.ledger().clock_skew_ms()).filter(|ms| ms.abs() > SKEW_MAX_MS);
        if skew.is_some() == was_skewed && cluster.clock().boottime() < checked_at + HOST_CHECK_INTERVAL {
            continue;
        }
        (checked_at, was_skewed) = (cluster.clock().boottime(), skew.is_some());
        let ahead = skew.or(clock_ahead_ms(cluster).await.filter(|ahead| ahead.abs() > CLOCK_OFFSET_MAX_MS));
        // Truncate to whole seconds, because every change of the value is gossiped to all nodes.
        let clock_ahead_ms = ahead.map(|ahead| ahead / 1_000 * 1_000);
        let certificate_ends_ms = overdue_expiry(&*cluster.seams().disk, cluster.clock().wall());
        telemetry.conditions.send_if_modified(|current| {
            let updated =
                NodeCondition { clock_ahead_ms, certificate_expiry_ms: certificate_ends_ms, ..current.clone() };
            std::mem::replace(current, updated) != *current
        });
    }
}

/// The expiry time of this node's certificate, if its renewal is overdue.
fn overdue_expiry(disk: &dyn Disk, now: Duration) -> Option<u64> {
    let credentials = Credentials::load(disk, NodeKey::load(disk).ok()??).ok()??;
    credentials.renewal_due(now.saturating_sub(RENEWAL_GRACE)).then(|| credentials.expires_at().as_millis() as u64)
}
