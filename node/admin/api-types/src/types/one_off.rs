//! Names of the machines that a deployer may create and delete. The name marks them because it cannot change, whereas a
//! deployer could add a label to any machine.

const PREFIX: &str = "one-off-";
const DIGITS: usize = 12;

/// Derives a one-off machine's name from random bytes.
pub fn one_off_name(random: [u8; 32]) -> String {
    format!("{PREFIX}{}", &fabric::Digest(random).to_string()[..DIGITS])
}

/// Whether [`one_off_name`] can return this name. The number of a service's replica is too short to match.
pub fn is_one_off_name(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|id| id.len() == DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}
