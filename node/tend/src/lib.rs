//! Cluster-wide controllers: they place machines that have no node, keep services and jobs at their desired machine
//! count, and raise alerts.
//!
//! The pure decision logic is in each folder's `mod.rs`. The drivers next to it gather its inputs.

pub mod alerts;
pub mod rescheduler;
pub mod services;
