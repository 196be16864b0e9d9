//! Keeps two copies of one cluster from sharing a link. [`LinkClaims`] has the rule.

use fabric::Code;
use raft_store::command::{ClaimChange, SiteAction};
use raft_store::policies::sites::link_key;
use raft_store::state::LinkClaims;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::SiteState;

use crate::handle::Sites;

pub(crate) fn link_in_use(site: &str) -> Failure {
    Failure::new(Code::LinkInUse, format!("site {site} is linked to another copy of this cluster"))
        .hint(format!("to replace that copy, shut it down, then run: smartnode site resume {site}"))
}

impl Sites {
    pub(crate) fn claims(&self, site: &str) -> LinkClaims {
        self.read(|state| state.link_claims(site))
    }

    pub(crate) fn check_not_paused(&self, site: &str) -> Result<()> {
        if !self.claims(site).is_paused {
            return Ok(());
        }
        Err(Failure::unreachable(format!("the link to site {site} is paused"))
            .hint(format!("unless this cluster is a drill, run: smartnode site resume {site}")))
    }

    pub(crate) async fn change_claims(&self, site: &str, change: ClaimChange) -> Result<()> {
        self.submit(&link_key(site), SiteAction::Claim(change)).await.map(drop)
    }

    /// For a link with a new key, which no other copy of either cluster has.
    pub(crate) async fn reset_claims(&self, site: &str) -> Result<()> {
        if self.claims(site) == LinkClaims::default() {
            return Ok(());
        }
        self.change_claims(site, ClaimChange::Reset).await
    }

    /// Whether an authenticated peer may connect. Stores its claim if that is new.
    pub(super) async fn admit_claim(&self, site: &str, claim_ms: u64) -> Result<bool> {
        if claim_ms == self.claims(site).peer_ms {
            return Ok(true);
        }
        let is_connected = self.link_statuses().await.get(site).is_some_and(|it| it.state == SiteState::Connected);
        // That connection may be this peer's own, through another voter.
        self.cluster.ledger().linearizable().await?;
        if !self.claims(site).admits(claim_ms, is_connected) {
            tracing::warn!(site, "refused a connection from a second copy of a linked cluster");
            return Ok(false);
        }
        self.change_claims(site, ClaimChange::Accept { claim_ms }).await?;
        Ok(claim_ms == self.claims(site).peer_ms)
    }
}
