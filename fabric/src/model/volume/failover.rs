//! The bound on the writes that a failover may discard, and the record of those that it did.
//!
//! A *loss* is the span from a copy's last confirmed sync to the primary's last possible write. All times are cluster
//! time, in Unix milliseconds.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{EpochOrigin, VolumeRecord};
use crate::ids::{NodeId, VolumeId};

/// The feature level from which failovers are bounded and their losses recorded.
pub const MAX_LOSS_LEVEL: u32 = 6;
/// The largest explicit limit: 365 days.
pub(crate) const MAX_LOSS_MS_MAX: u64 = 31_536_000_000;
const DEFAULT_INTERVALS: u64 = 6;
const DEFAULT_MS_MIN: u64 = 60_000;
/// Maximum losses in a volume's record.
const LOSSES_MAX: usize = 8;
const UNITS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// The largest loss that an automatic failover may cause.
#[derive(
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum MaxLossV1 {
    /// Six sync intervals, and at least a minute.
    #[default]
    Default,
    Any,
    Millis(u64),
}
pub type MaxLoss = MaxLossV1;

impl MaxLossV1 {
    /// Parses `default`, `any`, or a whole number with a unit, such as `90s`.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "default" => Some(Self::Default),
            "any" => Some(Self::Any),
            _ => {
                let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
                let ms = number.parse::<u64>().ok()?.checked_mul(UNITS.iter().find(|it| it.0 == unit)?.1)?;
                (ms <= MAX_LOSS_MS_MAX).then_some(Self::Millis(ms))
            }
        }
    }

    pub fn is_default(&self) -> bool {
        *self == Self::Default
    }
}

impl fmt::Display for MaxLossV1 {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Default => out.write_str("default"),
            Self::Any => out.write_str("any"),
            Self::Millis(ms) => {
                let exact = UNITS.into_iter().find(|it| ms > 0 && ms.is_multiple_of(it.1));
                let (unit, length) = exact.unwrap_or(("s", 1_000));
                write!(out, "{}{unit}", ms / length)
            }
        }
    }
}

/// Counts how often a machine was to start on the primary while no other machine used the volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUses {
    pub count: u64,
    /// The ledger stamp at which the latest use began.
    pub since_stamp_ms: u64,
    /// The ledger stamp at which a writer's lease waiver last ended. No lease bounds the writes before it.
    #[serde(default)]
    pub unleased_until_stamp_ms: u64,
}

impl VolumeUses {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A failover that is blocked or in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingFailover {
    /// The volume's epoch when the copies were assessed. A later one means that a copy has been promoted.
    pub assessed_epoch: u64,
    /// The epoch in which `to` committed to its copy. The volume can no longer return to its old primary.
    pub resumed_epoch: Option<u64>,
    /// The node with the latest writes.
    pub from: NodeId,
    /// The node with the best usable copy.
    pub to: NodeId,
    /// That copy's last confirmed sync.
    pub synced_ms: u64,
    /// The last possible write on `from`.
    pub until_ms: u64,
    /// The loss that a user has accepted. It does not cover an older copy.
    pub accepted_ms: u64,
}

impl PendingFailover {
    pub fn loss_ms(&self) -> u64 {
        self.until_ms.saturating_sub(self.synced_ms)
    }
}

/// Writes that a completed failover may have discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeLoss {
    /// The epoch of the discarded writes.
    pub epoch: u64,
    pub from: NodeId,
    pub to: NodeId,
    pub synced_ms: u64,
    pub until_ms: u64,
    /// When the copy was promoted.
    pub at_ms: u64,
    /// Whether a user accepted a loss above the limit.
    pub is_accepted: bool,
    pub is_acknowledged: bool,
    /// The old primary's data, while `from` retains it.
    pub retained: Option<VolumeId>,
}

impl VolumeLoss {
    pub fn loss_ms(&self) -> u64 {
        self.until_ms.saturating_sub(self.synced_ms)
    }
}

impl VolumeRecord {
    /// The effective limit; `None` if any copy will do. A snapshot never changes, so the age of its copies is irrelevant.
    pub fn max_loss_ms(&self) -> Option<u64> {
        match self.options.max_loss {
            _ if self.snapshot_of.is_some() => None,
            _ if self.options.sync.is_some() || self.options.trails_sync_peer => Some(0),
            MaxLoss::Any => None,
            MaxLoss::Default => Some(self.interval_ms.saturating_mul(DEFAULT_INTERVALS).max(DEFAULT_MS_MIN)),
            MaxLoss::Millis(ms) => Some(ms),
        }
    }

    /// Whether a loss is within the limit, or has been accepted.
    pub fn allows_loss(&self, loss_ms: u64) -> bool {
        let accepted_ms = self.options.failover.as_ref().map_or(0, |pending| pending.accepted_ms);
        self.max_loss_ms().is_none_or(|max_ms| loss_ms <= max_ms.max(accepted_ms))
    }

    /// The failover that waits for the primary, or for a user to accept its loss.
    pub fn blocked_failover(&self) -> Option<PendingFailover> {
        let (pending, primary) = (*self.options.failover.as_deref()?, self.primary?);
        let mut holders = self.copies.iter().map(|copy| copy.node).chain(self.dropped_copies());
        let is_current = pending.assessed_epoch == primary.epoch && holders.any(|node| node == pending.to);
        (is_current && !self.allows_loss(pending.loss_ms())).then_some(pending)
    }

    /// Whether content of `epoch` is an empty file system that no machine has used or will use.
    pub fn is_unstarted(&self, epoch: u64) -> bool {
        self.options.unstarted_epochs.contains(&epoch) && self.primary.is_some_and(|primary| primary.epoch > epoch)
    }

    /// The failover whose copy has been promoted, but has not settled yet.
    pub fn promoted_failover(&self) -> Option<PendingFailover> {
        let (pending, primary) = (*self.options.failover.as_deref()?, self.primary?);
        let is_copy = matches!(primary.origin, EpochOrigin::Epoch(_)) && primary.node != pending.from;
        (is_copy && !primary.settled).then_some(pending)
    }

    /// The losses that no user has acknowledged, oldest first.
    pub fn open_losses(&self) -> impl DoubleEndedIterator<Item = &VolumeLoss> {
        self.options.losses.iter().filter(|loss| !loss.is_acknowledged)
    }

    /// Ends the pending failover, and records its loss if it used a copy. Call this just before the primary settles.
    pub fn finish_failover(&mut self) {
        let promoted = self.promoted_failover().filter(|pending| pending.loss_ms() > 0);
        self.options.failover = None;
        let settling = self.primary.map(|primary| primary.epoch);
        self.options.unstarted_epochs.retain(|epoch| Some(*epoch) != settling);
        let (Some(pending), Some(primary)) = (promoted, self.primary) else { return };
        let EpochOrigin::Epoch(epoch) = primary.origin else { return };
        let losses = &mut self.options.losses;
        losses.push(VolumeLoss {
            epoch,
            from: pending.from,
            to: primary.node,
            synced_ms: pending.synced_ms,
            until_ms: pending.until_ms,
            at_ms: primary.since_ms,
            is_accepted: pending.accepted_ms > 0,
            is_acknowledged: false,
            retained: None,
        });
        if losses.len() > LOSSES_MAX {
            losses.remove(0);
        }
    }
}
