//! Makes the parts of a unit stop together. Otherwise, a small one would be down while a large one is still being copied.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use raft_store::command::PolicyKey;

/// The groups whose transfers must not stop their machines yet, and whether each is ready to.
#[derive(Default)]
pub(crate) struct Gates(Mutex<BTreeMap<PolicyKey, bool>>);

/// Holds back transfers until it is dropped.
pub(crate) struct Gate<'a> {
    gates: &'a Gates,
    groups: Vec<PolicyKey>,
}

impl Gates {
    pub(crate) fn close(&self, groups: Vec<PolicyKey>) -> Gate<'_> {
        self.0.lock().extend(groups.iter().map(|key| (key.clone(), false)));
        Gate { gates: self, groups }
    }

    /// Reports that a group's transfer is ready to stop the machines, and returns whether it may.
    pub(crate) fn may_stop(&self, group: &PolicyKey) -> bool {
        self.0.lock().get_mut(group).map(|is_ready| *is_ready = true).is_none()
    }
}

impl Gate<'_> {
    pub(crate) fn are_all_ready(&self) -> bool {
        let gates = self.gates.0.lock();
        self.groups.iter().all(|key| gates.get(key) == Some(&true))
    }

    /// Leaves the transfers held until they have noticed that their client is gone.
    pub(crate) async fn cancel(self) {
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    }
}

impl Drop for Gate<'_> {
    fn drop(&mut self) {
        self.gates.0.lock().retain(|key, _| !self.groups.contains(key));
    }
}

#[cfg(test)]
mod tests {
    use raft_store::command::PolicyKind;

    use super::*;

    #[test]
    fn groups_behind_a_gate_wait_and_others_do_not() {
        let [db, cache, other] = ["db", "cache", "other"].map(|it| PolicyKey::new(PolicyKind::SiteGroup, None, it));
        let gates = Gates::default();
        let gate = gates.close(vec![db.clone(), cache.clone()]);
        assert!(gates.may_stop(&other) && !gates.may_stop(&db) && !gate.are_all_ready());
        assert!(!gates.may_stop(&cache) && gate.are_all_ready());
        drop(gate);
        assert!(gates.may_stop(&db));
    }
}
