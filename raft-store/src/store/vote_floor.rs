//! The only part of its Raft state that a demoted node keeps.
//!
//! A peer that missed the demotion still counts the node as a voter. With an empty log, the node would vote for that
//! peer or accept its entries, and the two could overwrite committed writes. The node therefore rejects candidates and
//! leaders from before the entry with which it stepped down.

use fabric::{Disk, records, wire};
use rkyv::{Archive, Deserialize, Serialize};

use super::error::{StoreError, disk_failed};

pub(crate) const FLOOR_FILE: &str = "ledger-floor";

/// The position of a committed entry. All zero on a node that was never demoted.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct VoteFloorV1 {
    pub term: u64,
    pub index: u64,
}
records!(VoteFloorV1 = (671, 1));

impl VoteFloorV1 {
    pub(crate) fn load(disk: &dyn Disk) -> Result<Self, StoreError> {
        let content = disk.read(FLOOR_FILE).map_err(disk_failed(FLOOR_FILE, "reading the vote floor"))?;
        content.map_or(Ok(Self::default()), |frame| wire::decode(&frame)).map_err(|cause| StoreError::Damaged {
            file: FLOOR_FILE,
            what: "the vote floor".into(),
            cause: cause.to_string(),
        })
    }

    pub(crate) fn save(&self, disk: &dyn Disk) -> Result<(), StoreError> {
        disk.write(FLOOR_FILE, &wire::encode(self)).map_err(disk_failed(FLOOR_FILE, "writing the vote floor"))
    }
}
