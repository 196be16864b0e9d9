//! Cares for the machines of the whole cluster: finds nodes for those without one, keeps services and jobs at the
//! number of machines that was asked for, and reports problems.
//!
//! Decisions are pure, in the `mod.rs` of each folder; drivers beside them gather the facts.

pub mod alerts;
pub mod rescheduler;
pub mod services;
