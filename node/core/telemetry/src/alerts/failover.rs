//! Alerts for volume failovers: before one would be blocked, while it is blocked or running, and after it lost writes.

use std::time::Duration;

use fabric::human;
use fabric::model::{MaxLoss, VolumeLoss, VolumeRecord};
use raft_store::command::{Command, FailoverCommand};
use raft_store::state::State;

use super::{Alert, Observed, tenant_command};

pub(super) const WRITES_LOST: &str = "writes-lost";

fn describe_span(synced_ms: u64, until_ms: u64) -> String {
    let length = human::duration(Duration::from_secs(until_ms.saturating_sub(synced_ms).div_ceil(1000)));
    let rfc3339 = |ms: u64| jiff::Timestamp::from_second((ms / 1000) as i64).unwrap_or_default();
    format!("up to {length} of writes ({} to {})", rfc3339(synced_ms), rfc3339(until_ms.saturating_add(999)))
}

fn describe_loss(state: &State, observed: &Observed, loss: &VolumeLoss) -> String {
    let (from, to) = (state.name_of(loss.from), state.name_of(loss.to));
    let data = match loss.retained {
        Some(id) => format!("the old data is in retained volume {}", id.short()),
        None if !state.nodes.contains_key(&loss.from) => format!("the old data was on {from}, which has been removed"),
        None if observed.is_down(loss.from) => format!("{from} will retain the old data when it returns"),
        None => format!("{from} reports no retained data, which may have expired, been deleted or been evicted"),
    };
    format!("failover from {from} to {to} may have discarded {}; {data}", describe_span(loss.synced_ms, loss.until_ms))
}

pub(super) fn alerts(state: &State, volume: &VolumeRecord, observed: &Observed) -> Vec<Alert> {
    let (tenant, name, mut all) = (&volume.tenant, &volume.name, Vec::new());
    let mut add = |code: &'static str, reason: String, since_ms: Option<u64>, command: String| {
        all.push(Alert { since_ms, ..Alert::for_volume(volume, code, reason, &command) });
    };
    if let Some(pending) = volume.blocked_failover() {
        let (from, to) = (state.name_of(pending.from), state.name_of(pending.to));
        let (span, max) =
            (describe_span(pending.synced_ms, pending.until_ms), MaxLoss::Millis(volume.max_loss_ms().unwrap_or(0)));
        // Sinks receive the reason without the hint.
        let accept = tenant_command(tenant, &format!("volume accept-loss {name}"));
        let cause = match volume.options.sync {
            Some(_) => format!("no copy is in sync, and a failover to {to} would discard {span}"),
            None => format!("a failover to {to} would discard {span}, and the maximum loss is {max}"),
        };
        let reason = format!("waiting for {from}: {cause}; to fail over anyway, run `{accept}`");
        add("failover-blocked", reason, None, format!("volume accept-loss {name}"));
    } else if let Some((pending, primary)) = volume.promoted_failover().zip(volume.primary)
        && state.nodes.contains_key(&primary.node)
    {
        let (from, to) = (state.name_of(pending.from), state.name_of(primary.node));
        let is_starting = pending.resumed_epoch == Some(primary.epoch) || volume.options.sync.is_some();
        let step = if is_starting { "starting from" } else { "verifying" };
        let reason = format!("failing over from {from}: {step} the copy on {to}");
        add("failing-over", reason, Some(primary.since_ms), format!("volume inspect {name}"));
    } else if let Some(reason) = observed.volumes_at_risk.get(&volume.id) {
        add("failover-at-risk", reason.clone(), None, format!("volume inspect {name}"));
    }
    if let Some(latest) = volume.open_losses().next_back() {
        let mut reason = describe_loss(state, observed, latest);
        if let earlier @ 1.. = volume.open_losses().count() - 1 {
            reason += &format!("; `volume inspect` also lists {}", human::count(earlier, "earlier failover"));
        }
        add(WRITES_LOST, reason, Some(latest.at_ms), format!("alert ack volume/{tenant}/{name}:{WRITES_LOST}"));
    }
    all
}

impl Alert {
    /// The command that closes an alert about lost writes. Unlike a mute, it never expires.
    pub(crate) fn loss_acknowledgement(&self, state: &State) -> Option<Command> {
        let tenant = self.tenant.clone().filter(|_| self.code == WRITES_LOST)?;
        let volume = state.volume_by_name(&tenant, &self.name.parse().ok()?)?;
        let epoch = volume.options.losses.iter().rfind(|loss| Some(loss.at_ms) == self.since_ms)?.epoch;
        Some(FailoverCommand::Acknowledge { tenant, name: volume.name.clone(), epoch }.into())
    }
}
