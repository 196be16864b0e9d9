//! Invariant I27: a planned transfer loses no acknowledged write, and every promotion starts from one complete
//! checkpoint.
//!
//! Each write stores a new sequence number in all volumes of a group. `None` stands for a volume without content.

/// Checks that the volumes are at the same write.
pub fn check_checkpoint(group: &str, site: &str, volumes: &[Option<u64>]) -> Option<String> {
    let is_complete = volumes.iter().all(|write| write.is_some() && *write == volumes[0]);
    (!is_complete).then(|| format!("I27: group {group} uses an incomplete checkpoint at {site}: writes {volumes:?}"))
}

/// Checks the volumes that a planned transfer has activated against the source's last write.
pub fn check_transfer(group: &str, site: &str, volumes: &[Option<u64>], last_write: Option<u64>) -> Option<String> {
    volumes.iter().any(|write| *write != last_write).then(|| {
        format!("I27: group {group} moved to {site} with writes {volumes:?}, but the last write was {last_write:?}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mixed_missing_and_outdated_volumes_are_reported() {
        assert_eq!(check_checkpoint("db", "fra", &[Some(4), Some(4)]), None);
        assert!(check_checkpoint("db", "fra", &[Some(4), Some(3)]).is_some());
        assert!(check_checkpoint("db", "fra", &[None, None]).is_some());
        assert_eq!(check_transfer("db", "fra", &[Some(4), Some(4)], Some(4)), None);
        assert!(check_transfer("db", "fra", &[Some(4), Some(4)], Some(5)).is_some());
    }
}
