//! Invariant I30: faults between sites never stop an unlinked machine or a site's own ledger writes.
//!
//! The check ends with a run's first fault within a site, which may stop both.

use std::collections::BTreeSet;
use std::time::Duration;

/// A ledger write that takes longer counts as failed.
pub const WRITE_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Isolation {
    pub has_local_faults: bool,
    /// The sites whose unlinked machine has started.
    started: BTreeSet<&'static str>,
}

impl Isolation {
    pub fn check_machine(&mut self, site: &'static str, is_running: bool) -> Option<String> {
        if is_running {
            self.started.insert(site);
        }
        (!is_running && self.applies_to(site)).then(|| format!("I30: the unlinked machine at {site} stopped"))
    }

    pub fn check_write(&self, site: &'static str, has_succeeded: bool) -> Option<String> {
        (!has_succeeded && self.applies_to(site)).then(|| format!("I30: a local ledger write at {site} failed"))
    }

    fn applies_to(&self, site: &str) -> bool {
        !self.has_local_faults && self.started.contains(site)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outages_are_reported_until_the_first_local_fault() {
        let mut isolation = Isolation::default();
        assert_eq!((isolation.check_machine("ams", false), isolation.check_machine("ams", true)), (None, None));
        assert!(isolation.check_machine("ams", false).is_some() && isolation.check_write("ams", false).is_some());
        isolation.has_local_faults = true;
        assert_eq!((isolation.check_machine("ams", false), isolation.check_write("ams", false)), (None, None));
    }
}
