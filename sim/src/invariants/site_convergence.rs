//! Invariant I31: after the faults stop, each group has one running primary and a current standby, a multi-site service
//! runs the same version everywhere, and the writes that lost to a forced promotion are retained.
//!
//! A nearly full node may delete retained data early (docs/guides/volumes.md).

use raft_store::command::{Phase, SiteGroup};

/// A group as one site has it.
#[derive(Debug, Clone)]
pub struct Side {
    pub site: &'static str,
    pub record: Option<SiteGroup>,
    pub is_running: bool,
    /// The write that all of its volumes have.
    pub write: Option<u64>,
}

/// A standby that syncs on a schedule must have a write after `calm_write`, the last one before the faults stopped.
pub fn check_group(group: &str, sides: &[Side; 2], calm_write: u64) -> Option<String> {
    let [primary, standby] = if sides[0].is_running { [&sides[0], &sides[1]] } else { [&sides[1], &sides[0]] };
    let is_in =
        |side: &Side, phase| side.record.as_ref().is_none_or(|it| it.ownership.phase == phase && !it.has_diverged);
    let generations = sides.iter().flat_map(|side| &side.record).map(|record| record.ownership.generation);
    let is_synced = primary.record.as_ref().is_some_and(|record| record.interval_ms > 0);
    let problem = if primary.is_running == standby.is_running {
        "does not run at exactly one site"
    } else if !is_in(primary, Phase::Primary) || !is_in(standby, Phase::Standby) {
        "has an unfinished change of ownership"
    } else if generations.clone().min() != generations.max() {
        "has different generations"
    } else if is_synced && standby.write <= Some(calm_write) {
        "has an outdated standby"
    } else {
        return None;
    };
    let describe = |Side { site, record, is_running, write }: &Side| {
        let record = record.as_ref().map(|record| (record.ownership, record.has_diverged));
        format!("{site} has {record:?}, running: {is_running}, write {write:?}")
    };
    Some(format!("I31: group {group} {problem}: {}; {}", describe(primary), describe(standby)))
}

/// `running` has the version of each running machine of the service at one site.
pub fn check_service(site: &str, running: &[Option<&str>], newest: Option<&str>) -> Option<String> {
    (running != [newest]).then(|| format!("I31: {site} runs the service versions {running:?}, expected {newest:?}"))
}

pub fn check_retained(group: &str, site: &str, write: u64, is_stored: bool) -> Option<String> {
    (!is_stored).then(|| format!("I31: {site} did not retain write {write} of group {group} after a forced promotion"))
}
