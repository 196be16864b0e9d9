//! Invariant I34: no site destroys another's data. A standby retains its checkpoint before a sync replaces it with content
//! that lacks its writes, and a deployment never mounts a volume that the other site created for itself.

use std::ops::RangeInclusive;

/// Checks a sync that took a standby from write `old` to write `new`. `discarded` has the writes that the primary's
/// failovers lost.
pub fn check_sync(
    group: &str,
    (old, new): (u64, u64),
    discarded: &[RangeInclusive<u64>],
    is_retained: bool,
) -> Option<String> {
    let lacks_old = new < old || discarded.iter().any(|lost| lost.contains(&old) && !lost.contains(&new));
    (lacks_old && !is_retained)
        .then(|| format!("I34: the standby of {group} replaced write {old} with {new}, and did not retain it"))
}

pub fn check_collision(service: &str, is_deployed: bool) -> Option<String> {
    is_deployed.then(|| format!("I34: service {service} was deployed onto another site's own volume"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_checkpoints_that_the_primary_lost_need_retention() {
        let discarded = [5..=9, 20..=21];
        for (sync, is_loss) in [((4, 10), false), ((5, 9), false), ((9, 10), true), ((9, 4), true)] {
            assert_eq!(check_sync("db", sync, &discarded, false).is_some(), is_loss, "{sync:?}");
            assert_eq!(check_sync("db", sync, &discarded, true), None);
        }
    }
}
