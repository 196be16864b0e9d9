//! Decides which copy of a cluster may use a link.
//!
//! A restored cluster has the link keys of its original, which may still run. Its links start paused, and resuming
//! one makes a *claim*: the time of that command. The other site accepts one claim at a time.

use std::cmp::Ordering;

use fabric::Refusal;

use super::{PolicyRecord, State};
use crate::command::{ClaimChange, PolicyKey};

/// The claims on one link. A site that has never resumed the link claims 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct LinkClaims {
    /// A paused link neither dials nor accepts connections.
    pub is_paused: bool,
    pub own_ms: u64,
    /// The other site's accepted claim.
    pub peer_ms: u64,
    /// Whether the other site may create workloads with host devices or added capabilities.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allows_privileges: bool,
}

impl LinkClaims {
    /// A newer claim replaces the accepted one, but never while that cluster is connected.
    pub fn admits(&self, claim_ms: u64, is_connected: bool) -> bool {
        match claim_ms.cmp(&self.peer_ms) {
            Ordering::Less => false,
            Ordering::Equal => true,
            Ordering::Greater => !is_connected,
        }
    }
}

impl State {
    pub fn link_claims(&self, site: &str) -> LinkClaims {
        self.settings.extension.link_claims.get(site).copied().unwrap_or_default()
    }

    pub(crate) fn pause_site_links(&mut self) {
        let linked = self.site_links().filter(|(_, link)| link.cluster.is_some());
        for site in linked.map(|(site, _)| site.to_owned()).collect::<Vec<_>>() {
            self.settings.extension.link_claims.entry(site).or_default().is_paused = true;
        }
    }

    pub(super) fn change_link_claims(&mut self, key: &PolicyKey, change: ClaimChange) -> Result<(), Refusal> {
        let record = self.policies.get(key).filter(|record| record.site_link().is_some());
        let record = PolicyRecord::clone(record.ok_or_else(|| super::policies::policy_not_found(key))?);
        let old = self.link_claims(&key.name);
        let new = match change {
            ClaimChange::Pause => LinkClaims { is_paused: true, ..old },
            ClaimChange::Resume if !old.is_paused => old,
            ClaimChange::Resume => LinkClaims { is_paused: false, own_ms: self.now_ms().max(old.own_ms + 1), ..old },
            ClaimChange::Accept { claim_ms } => LinkClaims { peer_ms: claim_ms.max(old.peer_ms), ..old },
            ClaimChange::AllowPrivileges(allows_privileges) => LinkClaims { allows_privileges, ..old },
            ClaimChange::Reset => LinkClaims::default(),
        };
        if new != old {
            self.settings.extension.link_claims.insert(key.name.clone(), new);
            let changed = PolicyRecord { revision: self.revision(), problem: None, ..record };
            self.policies.insert(key.clone(), changed.into());
        }
        Ok(())
    }
}
