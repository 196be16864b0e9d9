//! Shares the freeze of one file system between the throttle and checkpoints.
//!
//! A file system can be frozen only once. A checkpoint borrows the throttle's freeze, because a writer could add many
//! megabytes between a thaw and the next freeze.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use parking_lot::Mutex;

use super::boottime;
use super::freeze::FreezeGuard;

/// Longest pause of writers for a checkpoint of a traced volume. The throttle must extend its pause this often.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Gate(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    frozen: Option<FreezeGuard>,
    /// Whether the throttle wants writers paused.
    is_closed: bool,
    /// Whether a checkpoint is pausing them.
    is_lent: bool,
}

impl Gate {
    /// Pauses writers for the throttle. If they are paused already, each can complete one call first. Returns false if
    /// the file system is not mounted.
    pub(crate) fn close(&self, root: impl FnOnce() -> io::Result<Option<OwnedFd>>) -> io::Result<bool> {
        let mut state = self.0.lock();
        state.is_closed = true;
        if state.is_lent || state.frozen.as_mut().is_some_and(FreezeGuard::renew) {
            return Ok(true);
        }
        state.frozen = None;
        state.frozen = root()?.map(|root| FreezeGuard::freeze(root, PAUSE_MAX)).transpose()?;
        Ok(state.frozen.is_some())
    }

    /// Keeps writers paused. Returns false if they are not paused, or have been for `limit`.
    pub(crate) fn extend(&self, limit: Duration) -> bool {
        let mut state = self.0.lock();
        let extend = |frozen: &mut FreezeGuard| boottime() < frozen.since + limit && frozen.is_held();
        state.is_closed && (state.is_lent || state.frozen.as_mut().is_some_and(extend))
    }

    pub(crate) fn open(&self) {
        let mut state = self.0.lock();
        (state.is_closed, state.frozen) = (false, None);
    }

    /// Reserves the file system's freeze until [`Gate::give_back`]. Returns the throttle's freeze, renewed.
    pub(crate) fn lend(&self) -> Option<FreezeGuard> {
        let mut state = self.0.lock();
        state.is_lent = true;
        state.frozen.take().and_then(|mut frozen| frozen.renew().then_some(frozen))
    }

    /// Thaws the file system, unless the throttle wants it frozen. Returns false if writers may have resumed earlier.
    pub(crate) fn give_back(&self, frozen: Option<FreezeGuard>) -> bool {
        let mut state = self.0.lock();
        state.is_lent = false;
        match frozen {
            Some(frozen) if state.is_closed => state.frozen.insert(frozen).is_held(),
            frozen => frozen.is_none_or(FreezeGuard::thaw),
        }
    }
}
