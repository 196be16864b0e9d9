//! Closes the idle control connections that must not last for `CONTROL_IDLE_TIMEOUT`: duplicates, and those through NAT
//! or a relay, whose path disappears without notice when it is unused. Also keeps [`Link::may_expire`] precise.

use std::sync::{Arc, Weak};

use super::close_reason::CLOSE_SUPERSEDED;
use super::link::Link;
use super::shared::Shared;
use crate::limits::IDLE_TIMEOUT;
use crate::timer_grid::TimerGrid;

const SWEEPS_PER_TIMEOUT: u32 = 2;

struct Candidate {
    /// Weak, because a connection keeps the socket open.
    link: Weak<Link>,
    received_packets: u64,
    idle_sweeps: u32,
}

/// Runs until the transport is dropped.
pub(super) async fn run(shared: Weak<Shared>, grid: TimerGrid) {
    let mut candidates = Vec::new();
    loop {
        tokio::time::sleep_until(grid.after(IDLE_TIMEOUT / SWEEPS_PER_TIMEOUT)).await;
        let Some(shared) = shared.upgrade() else { return };
        candidates = sweep(&shared, &candidates);
        let links = shared.pool().links();
        for link in links {
            link.may_expire();
        }
    }
}

fn sweep(shared: &Shared, previous: &[Candidate]) -> Vec<Candidate> {
    let links = shared.pool().control_links();
    let mut candidates = Vec::new();
    for (link, is_preferred) in links {
        if is_preferred && !link.is_relayed() && !shared.nat().involves_nat(shared.me.id, link.peer.id) {
            continue;
        }
        let received_packets = link.received_packets();
        let idle = previous
            .iter()
            .find(|it| it.link.as_ptr() == Arc::as_ptr(&link) && it.received_packets == received_packets);
        let idle_sweeps = idle.map_or(0, |it| it.idle_sweeps + 1);
        if idle_sweeps >= SWEEPS_PER_TIMEOUT && !link.is_used() {
            link.close(CLOSE_SUPERSEDED, "the connection was idle");
        } else {
            candidates.push(Candidate { link: Arc::downgrade(&link), received_packets, idle_sweeps });
        }
    }
    candidates
}
