//! Converts the image store's configuration type to the runtime's. Neither crate depends on the other.

use std::time::Duration;

use fabric::model::{HealthCheck, ImageConfig};
use smartnode_image_store::images::config;

pub(crate) fn to_runtime_config(image: config::ImageConfig) -> ImageConfig {
    ImageConfig {
        entrypoint: image.entrypoint,
        command: image.cmd,
        env: image.env,
        user: image.user,
        workdir: image.workdir,
        stop_signal: image.stop_signal,
        exposed_ports: image.exposed_ports,
        volumes: image.volumes,
        health: image.health_check.map(to_runtime_health_check).unwrap_or_default(),
        shell: image.shell,
        labels: image.labels,
    }
}

fn to_runtime_health_check(check: config::HealthCheck) -> HealthCheck {
    // Rounded up, so that less than a millisecond does not become 0.
    let millis = |time: Duration| u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
    HealthCheck {
        test: check.test,
        interval_ms: millis(check.interval),
        timeout_ms: millis(check.timeout),
        start_period_ms: millis(check.start_period),
        retries: check.retries.into(),
        ..HealthCheck::default()
    }
}
