//! Limits of the ledger, in addition to those of `fabric::limits`.

use std::time::Duration;

/// Longest subject of an actor that is kept, in bytes; the rest is cut.
pub const SUBJECT_BYTES_MAX: usize = 128;
/// Longest reason that a command may carry, in bytes; the rest is cut.
pub const REASON_BYTES_MAX: usize = 512;
/// Trusted cluster CAs at once: the current one and those being rotated in or out.
pub const CAS_MAX: usize = 8;
/// Bytes of one CA certificate or key.
pub const CA_BYTES_MAX: usize = 8 * 1024;
/// An expired token is kept for this long, so that a node whose join was interrupted still finds its admission.
pub const TOKEN_GRACE: Duration = Duration::from_secs(24 * 3600);
/// Most records that one entry may remove, so that no entry takes long.
pub const PRUNED_PER_ENTRY_MAX: usize = 64;
/// Tombstones kept. The oldest go first: their certificates have long expired.
pub const TOMBSTONES_MAX: usize = 20_000;
/// Most levels in the tree of tenants.
pub const TENANT_DEPTH_MAX: usize = 8;
/// Longest back-off that an owner may ask for.
pub const BACK_OFF_MAX: Duration = Duration::from_secs(3600);

/// Newest feature level that this program supports. Changes in how entries are applied, in the contents of records or
/// in the text of refusals wait until every node supports their level. The level follows from the program's version
/// (see [`feature_level_of`]), so a release that needs a new level has a new minor version.
///
/// - 1: the first released format
/// - 2: machines have options
/// - 3: machines may wait for their disks; a deleted machine does not wait for a node that is down
/// - 4: the last good copy of a volume is only removed by a command that names it; deleted volumes can be restored; the
///   ledger notes problems, and the names of removed nodes; several machines can write to one volume; services have addresses
///   of their own; volumes may be folders of hosts or exports of NFS servers, and each machine of a service may have one of
///   its own; tenants have members, and the admin API has tokens; machines have host
///   names of their own, larger files, and lack variables of their images; the ledger keeps projects, and orders that
///   change projects and apps; machines may run the program of their node; tenants have walls, and own domains
/// - 5: cluster time can be corrected; the volumes of a group are copied and snapshotted together; the ledger records volume
///   damage and origins; copies outlast restores and deletions; updates check that a replacement can be placed
pub const FEATURE_LEVEL: u32 = 5;
/// The feature level from which on machines of a service that finish their requests do not hold up the next ones.
pub const BACKGROUND_DRAIN_LEVEL: u32 = 4;
/// The feature level from which service tokens have generations.
pub const TOKEN_ROTATION_LEVEL: u32 = 5;
/// The feature level from which a new tenant gets no stored responses or late events of a deleted one with its name.
pub const NAME_REUSE_LEVEL: u32 = 5;

/// The feature level that a program of this version supports, from its major and minor numbers; none when the text is
/// not a version.
pub fn feature_level_of(version: &str) -> Option<u32> {
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
    let (major, minor) = (numbers.next()??, numbers.next()??);
    major.checked_mul(1_000)?.checked_add(minor)
}

/// Clocks of leader and holder may differ in rate by 1 % each: 1.01 / 0.99 < 1.03.
pub const LEASE_SLACK_PERCENT: u32 = 3;

/// A voter that is down and silent this long is replaced.
pub const VOTER_SILENCE: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_level_matches_the_package_version() {
        assert_eq!(feature_level_of(env!("CARGO_PKG_VERSION")), Some(FEATURE_LEVEL));
        for (version, level) in [("0.1.0", Some(1)), ("1.4.2-rc1", Some(1004)), ("", None), ("v1", None), ("1.x", None)]
        {
            assert_eq!(feature_level_of(version), level, "{version:?}");
        }
    }
}
