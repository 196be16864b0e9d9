//! Invariant I56: a tag has its last acknowledged push or an unacknowledged one, and its follower has released it.
//!
//! Source: docs/guides/registry.md. Each simulated push has its own digest.

use std::collections::BTreeSet;

use fabric::Digest;
use fabric::model::{RolloutState, ServiceRecord};

/// The pushes to one tag.
#[derive(Debug, Default)]
pub struct Pushes {
    /// The acknowledged push with the highest log index, and that index.
    last: Option<(u64, Digest)>,
    unacknowledged: BTreeSet<Digest>,
}

impl Pushes {
    pub fn start(&mut self, digest: Digest) {
        self.unacknowledged.insert(digest);
    }

    pub fn acknowledge(&mut self, digest: Digest, index: u64) {
        self.unacknowledged.remove(&digest);
        self.last = self.last.max(Some((index, digest)));
    }

    /// Describes the first violation at the end of a run.
    pub fn check(&self, tag: Option<Digest>, follower: Option<&ServiceRecord>) -> Option<String> {
        let last = self.last.map(|(_, digest)| digest);
        if tag != last && !tag.is_some_and(|digest| self.unacknowledged.contains(&digest)) {
            return Some(format!("I56: the tag has {tag:?}, but the last acknowledged push was {last:?}"));
        }
        let (tag, service) = (tag?, follower?);
        // A fault can fail the release.
        let was_reverted = matches!(service.rollout.state, RolloutState::RollingBack | RolloutState::RolledBack)
            && service.history.last().is_some_and(|failed| failed.image == tag);
        let is_released = (service.image == tag || was_reverted) && !service.options.release_pending;
        (!is_released).then(|| format!("I56: service {} has not released the pushed {}", service.name, tag.short()))
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::{MachineSpec, ServiceSpec};

    use super::*;

    #[test]
    fn lost_push_and_missing_release_are_reported() {
        let [old, new, unsure] = [1, 2, 3].map(|byte| Digest([byte; 32]));
        let mut pushes = Pushes::default();
        assert_eq!(pushes.check(None, None), None);
        [old, new, unsure].into_iter().for_each(|digest| pushes.start(digest));
        pushes.acknowledge(new, 9);
        pushes.acknowledge(old, 8);
        assert!(pushes.check(None, None).is_some() && pushes.check(Some(old), None).is_some());
        assert_eq!(pushes.check(Some(unsure), None), None);

        let spec = ServiceSpec::new(MachineSpec::new("web".parse().unwrap()));
        let key = || ("default".parse().unwrap(), "web".parse().unwrap());
        let running = |image| ServiceRecord::new(key(), spec.clone(), image, 0);
        assert_eq!(pushes.check(Some(new), Some(&running(new))), None);
        assert!(pushes.check(Some(new), Some(&running(old))).is_some());
    }
}
