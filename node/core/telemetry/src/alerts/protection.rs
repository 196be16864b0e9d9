//! Alerts for declared protection that does not hold, and for failed drills. The leader stores both as the status of a
//! protection record, on one line each. A third line has the time at which each began.

use raft_store::command::PolicyKey;
use raft_store::state::State;

use super::Alert;
use super::policies::record_alert;

pub(super) const DRILL_FAILED: &str = "drill-failed";

pub(super) fn alerts(state: &State) -> Vec<Alert> {
    let statuses = state.stored_protections().filter_map(|record| Some((record.key, record.problem?)));
    statuses.flat_map(|(key, (status, since_ms))| record_alerts(key, status, *since_ms)).collect()
}

fn record_alerts(key: &PolicyKey, status: &str, since_ms: u64) -> Vec<Alert> {
    let (name, command) = match (key.name.as_str(), &key.tenant) {
        ("", None) => ("protection".to_owned(), "protect status --all-tenants".to_owned()),
        ("", Some(_)) => ("protection".to_owned(), "protect status".to_owned()),
        (unit, _) => (unit.replacen('/', " ", 1), format!("protect status {unit}")),
    };
    let times = status.split('\n').nth(2).unwrap_or_default();
    let lines = ["protection-broken", DRILL_FAILED].into_iter().zip(status.split('\n')).enumerate();
    let alert = |(at, (code, line)): (usize, (&'static str, &str))| {
        let since_ms = times.split(' ').nth(at).and_then(|time| time.parse().ok()).unwrap_or(since_ms);
        (!line.is_empty()).then(|| record_alert(key, name.clone(), code, line.to_owned(), Some(since_ms), &command))
    };
    lines.filter_map(alert).collect()
}

#[cfg(test)]
mod tests {
    use raft_store::policies::protection::protection_key;
    use raft_store::policies::units::{Unit, UnitKind};

    use super::*;

    #[test]
    fn each_line_of_a_status_raises_its_own_alert() {
        let key = protection_key(&Unit::new(&"acme".parse().unwrap(), UnitKind::Project, "shop"));
        let codes = |status: &str| record_alerts(&key, status, 1).iter().map(|alert| alert.code).collect::<Vec<_>>();
        assert_eq!(codes("no copy\n"), ["protection-broken"]);
        assert_eq!(codes("\nexited with code 1"), [DRILL_FAILED]);
        let both = record_alerts(&key, "no copy\nexited with code 1", 1);
        assert_eq!((both.len(), both[0].name.as_str()), (2, "project shop"));
        assert_eq!(both[1].hint, "smartnode --tenant acme protect status project/shop");
    }
}
