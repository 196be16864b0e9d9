//! Invariant I25: the view that a node outside Raft has built from deltas equals the whole view of the ledger at the
//! same position.
//!
//! Source: docs/development/extending.md.

use std::collections::BTreeMap;

use fabric::NodeId;
use raft_store::feed::FeedView;
use raft_store::state::State;

/// Older views are not compared.
const STATES_MAX: usize = 128;

/// Recent states of full replicas, by cluster epoch and log index.
#[derive(Debug, Default)]
pub struct FeedViews {
    states: BTreeMap<(u64, u64), Box<State>>,
    pub comparison_count: u64,
}

impl FeedViews {
    pub fn record(&mut self, index: u64, state: &State) {
        if state.settings.feature_level != 0 {
            self.states.entry((state.settings.epoch, index)).or_insert_with(|| Box::new(state.clone()));
        }
        if self.states.len() > STATES_MAX {
            self.states.pop_first();
        }
    }

    pub fn check(&mut self, node: NodeId, view: &FeedView) -> Option<String> {
        // Raft's membership is not part of the state.
        let mut whole = FeedView::from_state(self.states.get(&view.at)?, node, view.at, view.members.clone());
        whole.witnesses.clone_from(&view.witnesses);
        self.comparison_count += 1;
        (whole != *view).then(|| {
            let (found, expected) = (format!("{view:#?}"), format!("{whole:#?}"));
            let (found, expected) = found.lines().zip(expected.lines()).find(|(a, b)| a != b).unwrap_or_default();
            format!("I25: the view at {:?} has `{}` instead of `{}`", view.at, found.trim(), expected.trim())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftover_record_is_a_violation() {
        let (mut views, mut state, node) = (FeedViews::default(), State::default(), NodeId([1; 32]));
        state.settings.feature_level = raft_store::limits::MIN_LEVEL;
        views.record(7, &state);
        let mut view = FeedView::from_state(&state, node, (state.settings.epoch, 7), Vec::new());
        assert_eq!(views.check(node, &view), None);
        view.ingress_listeners.push((node, 80));
        assert!(views.check(node, &view).unwrap().contains("ingress_listeners"));
    }
}
