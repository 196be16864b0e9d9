//! Keeps service traffic away from unready and newly started machines, as long as the service has other machines.

use std::time::Duration;

use tokio::time::Instant;

/// A newly started machine may not be listening yet. For this long, it gets connections only if no other machine can
/// take them.
pub(super) const WARMUP: Duration = Duration::from_secs(5);
/// If all of a service's machines are warming up, only those that started within this time of the earliest get
/// connections. This matters when one rolling update immediately follows another.
pub(super) const START_SPREAD: Duration = Duration::from_millis(500);

/// Orders running machines, with the best backend first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    is_unready: bool,
    warming_since: Option<Instant>,
}

impl Rank {
    pub(super) fn new(is_unready: bool, started_at: Option<Instant>, now: Instant) -> Self {
        Rank { is_unready, warming_since: started_at.filter(|at| now < *at + WARMUP) }
    }

    /// The rank without the start time.
    pub(super) fn class(self) -> (bool, bool) {
        (self.is_unready, self.warming_since.is_some())
    }

    /// Whether the machine gets connections in a service whose best machine has the rank `best`. A service with no
    /// ready machine uses the unready ones, since they might still respond.
    pub(super) fn serves_beside(self, best: Rank) -> bool {
        self.class() == best.class()
            && self.warming_since.zip(best.warming_since).is_none_or(|(own, first)| own < first + START_SPREAD)
    }
}
