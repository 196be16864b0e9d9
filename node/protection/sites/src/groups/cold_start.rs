//! With `--wait-for-peer`, a primary starts no machine after a cold start until the other site has confirmed its role.
//!
//! The node with the volumes asks a voter before its first start. If the site was down and the other does not respond,
//! the group becomes unconfirmed, as after a recovery.

use std::sync::Arc;
use std::time::Duration;

use fabric::{Code, VolumeId};
use futures_util::future::join_all;
use raft_store::command::{Phase, SiteAction};
use raft_store::policies::sites::group_key;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;

use super::record::Group;
use crate::handle::Sites;
use crate::pipe::within;
use crate::protocol::NodeRequest;
use crate::remote::is_transient;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a majority of the voters has been running since the site last knew that it is the primary.
fn has_stayed_up(uptimes: &[Duration], voter_count: usize, confirmed_ago: Duration) -> bool {
    uptimes.iter().filter(|uptime| **uptime > confirmed_ago).count() * 2 > voter_count
}

fn unconfirmed() -> Failure {
    Failure::new(Code::Conflict, "this site is not the confirmed primary")
}

impl Sites {
    pub(crate) fn bind_start_gate(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.parts.volumes.bind_start_gate(move |volume| {
            let sites = weak.upgrade();
            Box::pin(async move {
                let sites = sites.ok_or_else(|| fabric::Refusal::new(Code::NotReady, "this node is stopping"))?;
                sites.request_start(volume).await.map_err(|failure| *failure.refusal)
            })
        });
    }

    async fn request_start(&self, volume: VolumeId) -> Result<()> {
        let (request, mut result) = (NodeRequest::ConfirmStart { volume }, Err(unconfirmed()));
        for voter in self.live_voters() {
            result = within(CONFIRM_TIMEOUT, "a voter", self.call_node::<()>(voter, &request)).await;
            if !result.as_ref().is_err_and(is_transient) {
                break;
            }
        }
        result
    }

    /// Serves [`NodeRequest::ConfirmStart`].
    pub(crate) async fn confirm_start(&self, volume: VolumeId) -> Result<()> {
        self.cluster.ledger().linearizable().await?;
        let group = self.read(|state| {
            let volume = state.volumes.get(&volume)?;
            let name = state.standby_of(volume)?.0.parse().ok()?;
            Group::read(state, &group_key(&volume.tenant, &name)).ok()
        });
        let group = group.filter(|group| group.phase() == Phase::Primary).ok_or_else(unconfirmed)?;
        if self.was_up_since_confirmation(&group).await {
            return Ok(());
        }
        let own = group.record.ownership;
        let peer = within(QUERY_TIMEOUT, "the other site", self.exchange(&group, None)).await;
        // The same rule as for an unconfirmed group.
        let is_confirmed = peer.is_ok_and(|report| {
            own.with_phase(Phase::Unconfirmed).after_observing(report.ownership, false, true).phase == Phase::Primary
        });
        if is_confirmed {
            return Ok(());
        }
        if self.group(&group.key)?.record == group.record {
            self.submit(&group.key, SiteAction::Suspend).await?;
        }
        Err(unconfirmed())
    }

    async fn was_up_since_confirmation(&self, group: &Group) -> bool {
        let primary_for = Duration::from_millis(self.cluster.ledger().now_ms().saturating_sub(group.record.changed_ms));
        let confirmed_ago = self.standby_age(group).await.map_or(primary_for, |age| age.min(primary_for));
        self.has_stayed_up_for(confirmed_ago).await
    }

    pub(crate) async fn has_stayed_up_for(&self, confirmed_ago: Duration) -> bool {
        let (request, mut queries) = (NodeRequest::Uptime, Vec::new());
        for voter in self.live_voters() {
            queries.push(within(QUERY_TIMEOUT, "a voter", self.call_node::<u64>(voter, &request)));
        }
        let uptimes: Vec<Duration> = join_all(queries).await.into_iter().flatten().map(Duration::from_millis).collect();
        has_stayed_up(&uptimes, self.cluster.ledger().status().voters.len(), confirmed_ago)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_stays_up_while_most_voters_do() {
        let is_up = |uptimes: &[u64], voter_count| {
            has_stayed_up(
                &Vec::from_iter(uptimes.iter().copied().map(Duration::from_secs)),
                voter_count,
                Duration::from_secs(60),
            )
        };
        assert!(is_up(&[61], 1) && is_up(&[900, 900], 3) && is_up(&[900, 5, 900], 3));
        assert!(!is_up(&[59], 1) && !is_up(&[900, 5, 5], 3) && !is_up(&[900], 3));
    }
}
