//! The telemetry data that a node holds in memory. No IO.

pub mod denials;
pub mod history;
pub mod logs;
pub mod usage;
