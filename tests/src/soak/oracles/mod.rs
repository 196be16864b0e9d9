//! One file per oracle.

mod bills;
mod convergence;
mod disks;
pub(super) mod drills;
mod effects;
mod exclusivity;
mod exposure;
mod isolation;
mod journals;
pub(super) mod leaks;
mod ledger;
mod predictions;
mod recovery;
mod settings;
mod stores;
mod volumes;

use super::oracle::Oracle;

/// Convergence comes first, so that the others check a settled cluster.
pub(super) fn for_two_sites() -> Vec<Box<dyn Oracle>> {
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

/// These read no host's files, so they also work on virtual machines.
pub(super) fn for_chaos() -> Vec<Box<dyn Oracle>> {
    vec![
        Box::<convergence::Convergence>::default(),
        Box::new(effects::Effects),
        Box::<recovery::Recovery>::default(),
        Box::<ledger::Ledger>::default(),
        Box::new(exclusivity::Exclusivity),
        Box::new(isolation::Isolation),
        Box::<volumes::Volumes>::default(),
        Box::new(journals::Journals),
    ]
}
