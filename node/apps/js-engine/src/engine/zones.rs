//! Time zones for the JavaScript `Intl` API. Uses the host's time zone database, falling back to the one bundled in the
//! binary.

use jiff::Timestamp;
use jiff::tz::{TimeZone, db};

/// Returns the canonical name of a time zone, by default the system's. `None` if the zone does not exist.
pub(crate) fn canonical_name(requested: Option<&str>) -> Option<String> {
    match requested {
        Some(requested) => Some(TimeZone::get(requested).ok()?.iana_name()?.to_owned()),
        None => {
            let system = TimeZone::try_system().ok().and_then(|zone| zone.iana_name().map(str::to_owned));
            system.or_else(|| Some("UTC".to_owned()))
        }
    }
}

/// A zone's UTC offset in seconds at the given time. `None` for unknown zones and for years with more than four digits.
pub(crate) fn utc_offset(zone: &str, time_ms: f64) -> Option<i32> {
    let time = Timestamp::from_millisecond(time_ms as i64).ok()?;
    Some(TimeZone::get(zone).ok()?.to_offset(time).seconds())
}

pub(crate) fn all_names() -> Vec<String> {
    db().available().map(|name| name.to_string()).filter(|name| name.contains('/') || name == "UTC").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utc_offset_follows_daylight_saving_time() {
        assert_eq!(canonical_name(Some("europe/berlin")).as_deref(), Some("Europe/Berlin"));
        assert_eq!((canonical_name(Some("Europe/Nowhere")), utc_offset("Europe/Nowhere", 0.0)), (None, None));
        let (winter, summer) = (1_705_276_800_000.0, 1_721_001_600_000.0);
        assert_eq!(
            (utc_offset("Europe/Berlin", winter), utc_offset("Europe/Berlin", summer)),
            (Some(3_600), Some(7_200))
        );
        assert_eq!((utc_offset("UTC", winter), utc_offset("UTC", 8.64e15)), (Some(0), None));
        assert!(all_names().iter().any(|name| name == "Asia/Kolkata"));
    }
}
