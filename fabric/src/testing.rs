//! Time limits for tests that wait in real time, and a fixed clock for tests that do not.
//!
//! A deadline only ends a test that would otherwise hang, so it is far longer than any expected wait. On a very slow
//! host, such as an emulator, set `SMARTNODE_TEST_TIME_SCALE` to multiply it.

use std::ffi::OsStr;
use std::time::Duration;

use crate::seams::Clock;

const SCALE_VARIABLE: &str = "SMARTNODE_TEST_TIME_SCALE";
const SCALE_MAX: f64 = 1000.0;
const DEADLINE: Duration = Duration::from_secs(120);

/// How long a test waits for a condition that must eventually hold: 120 s, [`scaled`].
///
/// # Panics
///
/// If `SMARTNODE_TEST_TIME_SCALE` is invalid.
pub fn deadline() -> Duration {
    scaled(DEADLINE)
}

/// Multiplies a duration by `SMARTNODE_TEST_TIME_SCALE`, which defaults to 1.
///
/// # Panics
///
/// If the variable is not a number greater than 0 and at most 1000.
pub fn scaled(duration: Duration) -> Duration {
    duration.mul_f64(parse_scale(&std::env::var_os(SCALE_VARIABLE).unwrap_or_default()))
}

fn parse_scale(value: &OsStr) -> f64 {
    if value.is_empty() {
        return 1.0;
    }
    match value.to_str().and_then(|text| text.parse::<f64>().ok()) {
        Some(scale) if scale > 0.0 && scale <= SCALE_MAX => scale,
        _ => panic!("invalid {SCALE_VARIABLE} {value:?}: expected a number greater than 0 and at most {SCALE_MAX}"),
    }
}

/// A clock that stands still at this Unix time in milliseconds, one second after boot.
#[derive(Debug)]
pub struct FixedClock(pub u64);

impl Clock for FixedClock {
    fn boottime(&self) -> Duration {
        Duration::from_secs(1)
    }
    fn wall(&self) -> Duration {
        Duration::from_millis(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scale_defaults_to_one_and_accepts_fractions() {
        assert_eq!(["", "3", "0.5"].map(|value| parse_scale(OsStr::new(value))), [1.0, 3.0, 0.5]);
    }

    #[test]
    fn an_invalid_scale_panics_with_the_variable_name() {
        for value in ["0", "-1", "slow", "NaN", "inf", "1001"] {
            let panic = std::panic::catch_unwind(|| parse_scale(OsStr::new(value))).unwrap_err();
            assert!(panic.downcast_ref::<String>().unwrap().contains(SCALE_VARIABLE), "{value}");
        }
    }
}
