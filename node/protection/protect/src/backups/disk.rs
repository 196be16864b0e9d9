//! Compares the disk space that a restore needs with the space that the nodes report. Does no I/O.

use std::collections::BTreeMap;

use fabric::NodeId;

use super::catalog::OpenBackup;
use super::definition::VolumeDefinition;

/// The data that a restore downloads.
#[derive(Debug, Default)]
pub(super) struct DiskNeeds {
    /// The data of each group of volumes. Replaced data is retained, so it frees nothing.
    pub groups: BTreeMap<u32, u64>,
    /// The size of each missing image, by name.
    pub images: BTreeMap<String, u64>,
}

impl DiskNeeds {
    pub(super) fn of_volumes<'a>(backup: &OpenBackup, volumes: impl IntoIterator<Item = &'a VolumeDefinition>) -> Self {
        let mut needs = DiskNeeds::default();
        for volume in volumes {
            let bytes = needs.groups.entry(volume.group).or_default();
            *bytes = bytes.saturating_add(backup.parts.get(&volume.id.to_string()).map_or(0, |part| part.data_bytes));
        }
        needs
    }
}

/// The space that remains on each node during a plan. A node that has reported none is assumed to have enough.
#[derive(Debug)]
pub(super) struct FreeSpace(pub BTreeMap<NodeId, u64>);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Shortage {
    pub needed_bytes: u64,
    /// The candidate with the most space.
    pub node: NodeId,
    pub free_bytes: u64,
}

impl FreeSpace {
    /// Reserves space on the first candidate that has it. Each candidate comes with the bytes that it would need.
    pub(super) fn reserve(&mut self, candidates: &[(NodeId, u64)]) -> Result<NodeId, Shortage> {
        let mut shortage = Shortage { needed_bytes: 0, node: NodeId::default(), free_bytes: 0 };
        for &(node, needed_bytes) in candidates {
            let Some(free_bytes) = self.0.get_mut(&node) else { return Ok(node) };
            if needed_bytes <= *free_bytes {
                *free_bytes -= needed_bytes;
                return Ok(node);
            }
            if *free_bytes >= shortage.free_bytes {
                shortage = Shortage { needed_bytes, node, free_bytes: *free_bytes };
            }
        }
        Err(shortage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_add_up_and_skip_nodes_without_space() {
        let [small, large, silent] = [1, 2, 3].map(|byte| NodeId([byte; 32]));
        let mut space = FreeSpace([(small, 10), (large, 100)].into());
        assert_eq!(space.reserve(&[(small, 60), (large, 60)]), Ok(large));
        let shortage = Shortage { needed_bytes: 60, node: large, free_bytes: 40 };
        assert_eq!(space.reserve(&[(large, 60), (small, 60)]), Err(shortage));
        assert_eq!(space.reserve(&[(small, 10), (large, 10)]), Ok(small));
        assert_eq!(space.reserve(&[(small, 1), (silent, 1)]), Ok(silent));
    }
}
