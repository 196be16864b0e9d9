//! Invariant I26: a group runs unfrozen at no more than one site, except after a forced promotion.
//!
//! A forced promotion excuses only an owner that it superseded or tied with. Later generations are exclusive again.

use std::collections::BTreeSet;

/// One running instance of a group.
#[derive(Debug, Clone, Copy)]
pub struct Instance {
    pub site: &'static str,
    /// The last generation in which the site owned the group.
    pub generation: u64,
}

/// `forced` has the generations that began with an operator's forced promotion.
pub fn check(group: &str, one: Instance, other: Instance, forced: &BTreeSet<u64>) -> Option<String> {
    let (older, newer) = (one.generation.min(other.generation), one.generation.max(other.generation));
    let is_excused = forced.range((older + 1).min(newer)..=newer).next().is_some();
    (one.site != other.site && !is_excused).then(|| {
        let describe = |it: Instance| format!("{} (generation {})", it.site, it.generation);
        format!("I26: group {group} runs at {} and at {}", describe(one), describe(other))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_promotion_excuses_only_the_owners_that_it_superseded() {
        let is_allowed = |ams, fra| {
            let (one, other) = (Instance { site: "ams", generation: ams }, Instance { site: "fra", generation: fra });
            check("db", one, other, &BTreeSet::from([3])).is_none()
        };
        assert!(is_allowed(2, 3) && is_allowed(3, 3) && is_allowed(4, 1));
        assert!(!is_allowed(1, 2) && !is_allowed(3, 4) && !is_allowed(4, 4));
    }
}
