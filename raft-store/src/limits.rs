//! Limits of the ledger, in addition to those of `system::limits`.

use std::time::Duration;

/// Maximum length of an actor's subject, in bytes; longer ones are truncated.
pub const SUBJECT_BYTES_MAX: usize = 128;
/// Maximum length of a command's reason, in bytes; longer ones are truncated.
pub const REASON_BYTES_MAX: usize = 512;
/// Maximum number of trusted cluster CAs, counting the current one and those being rotated in or out.
pub const CAS_MAX: usize = 8;
/// Maximum size of a CA certificate or key, in bytes.
pub const CA_BYTES_MAX: usize = 8 * 1024;
/// How long an expired token is retained, so that a node can still resume an interrupted join.
pub const TOKEN_GRACE: Duration = Duration::from_secs(24 * 3600);
/// Maximum records that one entry may prune, which bounds the time to apply it.
pub const PRUNED_PER_ENTRY_MAX: usize = 64;
/// Maximum tombstones. The oldest are dropped first: their certificates have long expired.
pub const TOMBSTONES_MAX: usize = 20_000;
/// Maximum depth of the tenant tree.
pub const TENANT_DEPTH_MAX: usize = 8;
/// Maximum backoff that a node may request for one of its machines.
pub const BACK_OFF_MAX: Duration = Duration::from_secs(3600);

/// The highest feature level that this binary supports. Changes to how entries are applied, to records or to error
/// texts take effect only once every node supports their level. The level is derived from the version (see
/// [`feature_level_of`]), so a new level requires a new minor version.
///
/// - 1: the first released format
/// - 2: machine options
/// - 3: machines may wait for their disks; deleting a machine does not wait for a node that is down
/// - 4: a volume's last good copy is removed only by a command that names it; deleted volumes can be restored; alerts
///   and the names of removed nodes are recorded; multi-writer volumes; service addresses; host directory, NFS and
///   per-replica volumes; tenant members and API tokens; custom hostnames, larger files and unset image variables for
///   machines; projects and deployment requests; machines may run their node's binary; tenant policies and domain
///   ownership
/// - 5: cluster time can be corrected; the volumes of a group are copied and snapshotted together; the ledger records
///   volume damage and origins; copies outlast restores and deletions; updates check that a replacement can be placed;
///   reasons are stored as codes
/// - 6: failovers have a maximum loss; stores are handed over before a node leaves; resources from other sites record
///   their origin; routes have access control and a source address; ports can opt out of DNAT; small clusters have short
///   leases; volumes grow and take snapshots on a schedule
/// - 7: defaults keep writes, and publish only what was requested
pub const FEATURE_LEVEL: u32 = 7;
/// The floor: the lowest feature level at which a cluster runs, which is that of the previous release. Only the state
/// machine, which replays old logs, and `smartnode-data-upgrade` handle lower levels.
pub const MIN_LEVEL: u32 = FEATURE_LEVEL - 1;
/// The feature level from which the safe defaults of version 0.7 apply, also to existing resources.
pub const SAFE_DEFAULTS_LEVEL: u32 = 7;
/// The feature level from which a service's draining machines do not delay their replacements.
pub(crate) const BACKGROUND_DRAIN_LEVEL: u32 = 4;
/// The feature level from which service tokens have generations.
pub const TOKEN_ROTATION_LEVEL: u32 = 5;
/// The feature level from which services can be stopped and restarted, and stops can be forced.
pub(crate) const SERVICE_LIFECYCLE_LEVEL: u32 = 5;
/// The feature level from which a tenant that reuses a deleted tenant's name does not receive that tenant's cached
/// responses or late events.
pub const NAME_REUSE_LEVEL: u32 = 5;
/// The feature level from which alert events carry the alert's key and recipient tenants, and any later change to a
/// service clears its failed update.
pub const ALERT_NOTICE_LEVEL: u32 = 5;
/// From this feature level on, an exclusive machine that cannot fail over needs no lease.
pub const LEASE_WAIVER_LEVEL: u32 = 5;
/// From this feature level on, small clusters have short leases. Older nodes would renew them too rarely.
pub const SHORT_LEASE_LEVEL: u32 = 6;
/// From this feature level on, an owner announces a machine's start, which rules out a return to older data.
pub(crate) const STARTING_LEVEL: u32 = 6;
/// From this feature level on, project versions record image digests, and a service update can select one.
pub const RELEASE_LEVEL: u32 = 6;
/// The feature level of protection declarations, named backup targets and drills.
pub const PROTECTION_LEVEL: u32 = 6;
/// The feature level from which operators cannot publish an ingress port by accident, and nodes gossip closed ones.
pub(crate) const INGRESS_PORTS_LEVEL: u32 = 6;
/// The feature level from which a job's machine is stopped at its deadline instead of deleted.
pub(crate) const JOB_STOP_LEVEL: u32 = 5;
/// The feature level from which planned moves respect the disruption budgets of services.
pub const EVICTION_LEVEL: u32 = 5;
/// The feature level from which new routes connect from a non-loopback address.
pub(crate) const ROUTE_SOURCE_LEVEL: u32 = 6;

/// Derives the feature level from a version's major and minor numbers; `None` if the version is invalid.
pub fn feature_level_of(version: &str) -> Option<u32> {
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
    let (major, minor) = (numbers.next()??, numbers.next()??);
    major.checked_mul(1_000)?.checked_add(minor)
}

/// Margin that the leader adds to a lease for clock drift. Its clock and the holder's may each drift by 1 %: 1.01 /
/// 0.99 < 1.03.
pub const LEASE_SLACK_PERCENT: u32 = 3;

/// A voter is replaced once it is down and has not responded for this long.
pub const VOTER_REPLACE_TIMEOUT: Duration = Duration::from_secs(60);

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
