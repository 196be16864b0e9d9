//! Durations and sizes in route options.

const TIMEOUT_SECONDS_MAX: u32 = 24 * 3_600;
const BODY_BYTES_MAX: u64 = 1 << 40;
pub(super) const TIME_UNITS: [(char, u32); 3] = [('h', 3_600), ('m', 60), ('s', 1)];
const SIZE_UNITS: [(&str, u64); 5] = [("T", 1 << 40), ("G", 1 << 30), ("M", 1 << 20), ("K", 1 << 10), ("", 1)];

/// Parses `90s`, `5m` or `1h30m`.
pub(super) fn parse_seconds(mut text: &str) -> Option<u32> {
    let mut seconds: u32 = 0;
    for (unit, size) in TIME_UNITS {
        if let Some((count, rest)) = text.split_once(unit) {
            seconds = seconds.checked_add(count.parse::<u32>().ok()?.checked_mul(size)?)?;
            text = rest;
        }
    }
    (text.is_empty() && (1..=TIMEOUT_SECONDS_MAX).contains(&seconds)).then_some(seconds)
}

pub(super) fn format_seconds(seconds: u32) -> String {
    let (unit, size) = TIME_UNITS.into_iter().find(|(_, size)| seconds.is_multiple_of(*size)).unwrap_or(('s', 1));
    format!("{}{unit}", seconds / size)
}

/// Parses `512`, `64k`, `10MB` or `1GiB`. All units are powers of 1,024.
pub(super) fn parse_bytes(text: &str) -> Option<u64> {
    let text = text.to_ascii_uppercase();
    let (count, suffix) = text.split_at(text.find(|it: char| !it.is_ascii_digit()).unwrap_or(text.len()));
    let (_, size) = SIZE_UNITS.into_iter().find(|(unit, _)| match suffix.strip_prefix(*unit) {
        Some("" | "B") => true,
        Some("I" | "IB") => !unit.is_empty(),
        _ => false,
    })?;
    count.parse::<u64>().ok()?.checked_mul(size).filter(|bytes| (1..=BODY_BYTES_MAX).contains(bytes))
}

pub(super) fn format_bytes(bytes: u64) -> String {
    let (unit, size) = SIZE_UNITS.into_iter().find(|(_, size)| bytes.is_multiple_of(*size)).unwrap_or(("", 1));
    format!("{}{unit}", bytes / size)
}
