//! Makes the parts of a unit stop together. Otherwise, a small one would be down while a large one is still being copied.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use raft_store::command::PolicyKey;

/// The pause between the syncs of a transfer that is held.
pub(crate) const PASS_DELAY: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
enum Held {
    Copying,
    /// With the time that its last changes would take, if known.
    Ready(Option<Duration>),
}

/// The groups whose transfers must not stop their machines yet.
#[derive(Default)]
pub(crate) struct Gates(Mutex<BTreeMap<PolicyKey, Held>>);

/// Holds back transfers until it is dropped.
pub(crate) struct Gate<'a> {
    gates: &'a Gates,
    groups: Vec<PolicyKey>,
}

impl Gates {
    pub(crate) fn close(&self, groups: Vec<PolicyKey>) -> Gate<'_> {
        self.0.lock().extend(groups.iter().map(|key| (key.clone(), Held::Copying)));
        Gate { gates: self, groups }
    }

    /// Reports that a group's transfer is ready to stop the machines, and returns whether it may.
    pub(crate) fn may_stop(&self, group: &PolicyKey, final_sync: Option<Duration>) -> bool {
        self.0.lock().get_mut(group).map(|held| *held = Held::Ready(final_sync)).is_none()
    }
}

impl Gate<'_> {
    /// The time that each group needs for its last changes; `None` until all are ready.
    pub(crate) fn final_syncs(&self) -> Option<Vec<Option<Duration>>> {
        let gates = self.gates.0.lock();
        let final_sync = |key: &PolicyKey| match gates.get(key)? {
            Held::Copying => None,
            Held::Ready(final_sync) => Some(*final_sync),
        };
        self.groups.iter().map(final_sync).collect()
    }

    /// Leaves the transfers held until they have noticed that their client is gone.
    pub(crate) async fn cancel(self) {
        tokio::time::sleep(Duration::from_millis(500)).await;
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
        assert!(gates.may_stop(&other, None) && !gates.may_stop(&db, None) && gate.final_syncs().is_none());
        assert!(!gates.may_stop(&cache, Some(PASS_DELAY)));
        assert_eq!(gate.final_syncs(), Some(vec![None, Some(PASS_DELAY)]));
        drop(gate);
        assert!(gates.may_stop(&db, None));
    }
}
