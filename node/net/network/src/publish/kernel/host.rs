//! Follows the host's firewall and routing rules, to keep ports and flows out of the kernel where DNAT would differ.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use fabric::NodeId;
use netvirt::switch::{DnatObstacle, Flow, HostRules, routing_obstacle};
use tokio::time::{Instant, timeout};

use crate::publish::ListenAddr;

/// Interval for reading rules that change without a notification, or could not be read.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a conflict must last before it ends a connection. Firewall scripts load their rules in several steps.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct HostMonitor {
    /// `None` after a failed read.
    rules: Option<Arc<HostRules>>,
    /// `None` if `rules` are outdated.
    read_at: Option<Instant>,
    /// The cached results for `rules`.
    obstacles: BTreeMap<ListenAddr, Option<DnatObstacle>>,
    /// The oldest rules against which the open flows have not been checked, and when they were read.
    unchecked: Option<(Arc<HostRules>, Instant)>,
    logged: BTreeSet<DnatObstacle>,
}

/// Two snapshots of the rules, at least [`SETTLE_DELAY`] apart.
pub(super) struct SettledRules([Arc<HostRules>; 2]);

impl SettledRules {
    pub(super) fn conflict_with(&self, me: NodeId, flow: &Flow) -> bool {
        self.0.iter().all(|rules| rules.conflicts_with(me, flow))
    }
}

#[expect(clippy::disallowed_methods, reason = "simulated hosts have no kernel rules")]
async fn read_rules() -> io::Result<HostRules> {
    timeout(READ_TIMEOUT, tokio::task::spawn_blocking(HostRules::read)).await??
}

impl HostMonitor {
    pub(super) fn invalidate(&mut self) {
        self.read_at = None;
    }

    /// Reads the rules if they may have changed. Returns them when the open flows are due for a check.
    pub(super) async fn refresh(&mut self) -> Option<SettledRules> {
        let is_due = self.unchecked.as_ref().is_some_and(|(_, at)| at.elapsed() >= SETTLE_DELAY);
        let is_stale =
            |at: Instant| at.elapsed() >= POLL_INTERVAL && (self.rules.is_none() || HostRules::needs_polling());
        let is_outdated = self.read_at.is_none_or(is_stale);
        if !is_due && !is_outdated {
            return None;
        }
        let read = read_rules().await.inspect_err(|error| tracing::debug!(%error, "failed to read the host's rules"));
        let previous = std::mem::replace(&mut self.rules, read.ok().map(Arc::new));
        self.read_at = Some(Instant::now());
        self.obstacles.clear();
        let earlier = self.unchecked.take_if(|_| is_due).map(|(rules, _)| rules);
        let current = self.rules.clone()?;
        if self.unchecked.is_none() && earlier.as_ref().or(previous.as_ref()) != Some(&current) {
            self.unchecked = Some((current.clone(), Instant::now()));
        }
        Some(SettledRules([earlier?, current]))
    }

    /// Selects the ports that must use the proxy.
    pub(super) fn obstructed(&mut self, me: NodeId, ports: &[ListenAddr]) -> Vec<ListenAddr> {
        let (routing, mut cached) = (routing_obstacle(), std::mem::take(&mut self.obstacles));
        let (mut obstructed, mut reasons) = (Vec::new(), BTreeSet::new());
        for &listen in ports {
            let check = || self.rules.as_ref().map_or(Some(DnatObstacle::Unreadable), |it| it.obstacle(me, listen));
            let firewall = cached.remove(&listen).unwrap_or_else(check);
            if let Some(reason) = routing.as_ref().or(firewall.as_ref()) {
                obstructed.push(listen);
                reasons.insert(reason.clone());
            }
            self.obstacles.insert(listen, firewall);
        }
        for reason in reasons.difference(&self.logged) {
            tracing::info!(%reason, "switched published ports from DNAT to the proxy");
        }
        self.logged = reasons;
        obstructed
    }
}
