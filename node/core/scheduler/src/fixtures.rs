//! Test fixtures.

use fabric::NodeId;
use fabric::model::{Capacity, Pressure};
#[cfg(test)]
pub use smartnode_cluster::fixtures::*;

use crate::placement::{Candidate, ImageFit};

/// A scheduling candidate with free capacity.
pub fn candidate(number: u8) -> Candidate {
    let capacity = Capacity { cpu_millis: 4000, memory_bytes: 8 << 30, disk_bytes: 1 << 40 };
    Candidate {
        id: NodeId([number; 32]),
        name: format!("n{number}").parse().unwrap(),
        zone: String::new(),
        mismatch: None,
        missed_preferences: 0,
        capacity,
        free: capacity,
        alive: true,
        disk_full: false,
        unschedulable: None,
        outdated: false,
        has_image: false,
        hypervisor: None,
        image_fit: ImageFit::Enough,
        failure_rank: 0,
        has_copies: false,
        load_millis: 0,
        pressure: Pressure::default(),
        available_bytes: None,
        siblings: 0,
        zone_siblings: 0,
    }
}
