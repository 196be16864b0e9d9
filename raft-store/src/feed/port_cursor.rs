//! Follows the cluster's published ports without visiting unchanged machines.

use super::{FeedView, PortOwner, PublishedPort, ViewDelta, port_owners, published_ports};
use crate::state::State;

/// The position of one reader. See [`crate::ledger::Ledger::update_ports`].
#[derive(Default)]
pub struct PortCursor {
    /// Holds only ports.
    view: FeedView,
    /// The state behind `view`. `None` if that came from the feed, or has no ports.
    state: Option<State>,
    /// The revision at which `view` was copied from the feed.
    pub(crate) feed_revision: Option<u64>,
}

impl PortCursor {
    /// The ports that every node listens on, and their target machines.
    pub fn published(&self) -> &[PublishedPort] {
        &self.view.published_ports
    }

    /// The tenants that publish ports.
    pub fn owners(&self) -> &[PortOwner] {
        &self.view.port_owners
    }

    /// Returns whether the ports or their owners changed.
    pub(crate) fn replace(&mut self, published: Vec<PublishedPort>, owners: Vec<PortOwner>) -> bool {
        let has_changed = self.view.published_ports != published || self.view.port_owners != owners;
        (self.view.published_ports, self.view.port_owners, self.state) = (published, owners, None);
        has_changed
    }

    /// Advances to a replica's state. Returns whether the ports or their owners changed.
    pub(crate) fn read_state(&mut self, state: State) -> bool {
        let has_changed = match &self.state {
            Some(old) => {
                ViewDelta::update_ports(&mut self.view, old, &state, &state.members_changed_since(old).machines)
            }
            None => self.replace(published_ports(&state), port_owners(&state)),
        };
        (self.state, self.feed_revision) = ((!self.view.port_owners.is_empty()).then_some(state), None);
        has_changed
    }
}
