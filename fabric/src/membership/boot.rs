//! The boot stamp: a number that grows with every start of the daemon, whatever the wall clock does.

use std::io;

use rkyv::{Archive, Deserialize, Serialize};

use crate::records;
use crate::seams::{Clock, Disk};
use crate::wire;

/// Name of the file in the data directory that holds the last stamp.
pub const BOOT_FILE: &str = "boot";

/// The last boot stamp. It is checksummed because a bit flip could move it far into the future, and all peers would
/// then reject the node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct BootV1 {
    /// Unix milliseconds, or the previous stamp plus one if the clock went back.
    pub stamp: u64,
}

records!(BootV1 = (37, 1));

/// Returns a new boot stamp: the wall clock in milliseconds, or the last stamp plus one if the clock went back. The
/// stamp is persisted first, so peers never see one twice. Call once per daemon start.
///
/// # Errors
/// Fails on IO errors or a corrupt file, since peers might ignore a node with a guessed stamp.
pub fn boot_stamp(disk: &dyn Disk, clock: &dyn Clock) -> io::Result<u64> {
    let last = match disk.read(BOOT_FILE)? {
        None => 0,
        Some(bytes) => {
            let damaged =
                |cause| io::Error::new(io::ErrorKind::InvalidData, format!("file {BOOT_FILE:?} is corrupt: {cause}"));
            wire::decode::<BootV1>(&bytes).map_err(damaged)?.stamp
        }
    };
    let stamp = (clock.wall().as_millis() as u64).max(last.saturating_add(1));
    disk.write(BOOT_FILE, &wire::encode(&BootV1 { stamp }))?;
    Ok(stamp)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seams::real::HostDirectory;
    use crate::testing::FixedClock;

    #[test]
    fn stamps_grow_even_when_the_clock_goes_back() {
        let directory = tempfile::tempdir().unwrap();
        let disk = HostDirectory::open(directory.path()).unwrap();
        let stamps = [5_000, 5_000, 10, 9_000].map(|wall| boot_stamp(&disk, &FixedClock(wall)).unwrap());
        assert_eq!(stamps, [5_000, 5_001, 5_002, 9_000]);
        let good = disk.read(BOOT_FILE).unwrap().unwrap();
        for at in 0..good.len() {
            let mut corrupt = good.clone();
            corrupt[at] ^= 1 << (at % 8);
            disk.write(BOOT_FILE, &corrupt).unwrap();
            let error = boot_stamp(&disk, &FixedClock(1)).expect_err("a flipped bit is noticed");
            assert!(error.kind() == io::ErrorKind::InvalidData && error.to_string().contains("boot"), "{error}");
        }
    }
}
