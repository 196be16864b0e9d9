//! The health checks of apps.

use fabric::model;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{APP_PORT, AppSettings, HealthCheck};

/// Three failed checks fit into a version's default stability period.
const INTERVAL_MS: u64 = 3_000;
const TIMEOUT_MS: u64 = 5_000;
/// Time for the engine to start, and for database migrations.
const START_PERIOD_MS: u64 = 15_000;
const PATH_BYTES_MAX: usize = 1024;

/// An app listens only after its code has started and its migrations have run, so this check proves a successful start.
pub(super) fn start_check() -> HealthCheck {
    HealthCheck { test: vec!["TCP".to_owned(), APP_PORT.to_string()], report_only: true, ..HealthCheck::default() }
}

fn request_check(path: &str) -> HealthCheck {
    HealthCheck {
        test: vec!["HTTP".to_owned(), APP_PORT.to_string(), path.to_owned()],
        interval_ms: INTERVAL_MS,
        timeout_ms: TIMEOUT_MS,
        start_period_ms: START_PERIOD_MS,
        ..start_check()
    }
}

/// The check that a deployment sets. `None` keeps the current one.
pub(super) fn requested(settings: &AppSettings) -> Option<HealthCheck> {
    settings.health_path.as_deref().map(request_check).or_else(|| settings.clears("health_path").then(start_check))
}

pub(super) fn validate(settings: &AppSettings) -> Result<()> {
    let Some(path) = &settings.health_path else { return Ok(()) };
    if path.len() > PATH_BYTES_MAX || model::HealthCheck::from(request_check(path)).probe().is_err() {
        let expected = format!("a path such as /healthz, without spaces and of at most {PATH_BYTES_MAX} bytes");
        return Err(Failure::invalid("health_path", path, expected));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_cannot_alter_the_request_line() {
        let with_path = |path: &str| AppSettings { health_path: Some(path.to_owned()), ..AppSettings::default() };
        assert!(validate(&with_path("/up?full=1")).is_ok());
        for path in ["", "up", "/a b", "/\r\nHost:x", &"/".repeat(PATH_BYTES_MAX + 1)] {
            assert!(validate(&with_path(path)).is_err(), "{path:?}");
        }
    }
}
