//! Maps terms and log indexes to cluster epochs.

/// Each quorum recovery starts a new cluster epoch, whose terms and indexes begin at a multiple of this. The previous
/// epoch cannot have reached that value, so Raft treats all of its entries as older and replaces them.
const EPOCH_STEP: u64 = 1_000_000_000;

/// The epoch to which a term or index belongs.
pub(crate) fn epoch_of(term: u64) -> u64 {
    term / EPOCH_STEP + 1
}

/// Given a term or index, returns the first one of the next epoch.
pub(crate) fn next_epoch_start(number: u64) -> u64 {
    (number / EPOCH_STEP + 1) * EPOCH_STEP
}
