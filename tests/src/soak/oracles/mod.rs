//! One file per oracle.

mod bills;
mod convergence;
mod disks;
pub(super) mod drills;
mod effects;
mod exposure;
pub(super) mod leaks;
mod predictions;
mod settings;
mod stores;
mod volumes;

use super::oracle::Oracle;

/// Convergence comes first, so that the others check a settled cluster.
pub(super) fn all() -> Vec<Box<dyn Oracle>> {
    vec![
        Box::<convergence::Convergence>::default(),
        Box::new(effects::Effects),
        Box::<predictions::Predictions>::default(),
        Box::<settings::Settings>::default(),
        Box::<stores::Stores>::default(),
        Box::<volumes::Volumes>::default(),
        Box::<disks::Disks>::default(),
        Box::<exposure::Exposure>::default(),
        Box::new(bills::Bills::start()),
    ]
}
