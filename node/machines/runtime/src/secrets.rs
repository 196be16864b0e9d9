//! Passes secrets into a machine. They stay in memory and never reach the launch record or the disk.
//!
//! The daemon writes them to a memfd that the supervisor inherits as its stdout. The supervisor reads them once and
//! reuses them when it restarts the machine.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, OwnedFd};

use fabric::records;
use nix::fcntl::OFlag;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::Mode;
use nix::unistd::dup2_stdout;
use rkyv::{Archive, Deserialize, Serialize};

/// Files of a machine whose content is secret.
#[derive(Archive, Serialize, Deserialize, Clone, Default, PartialEq, Eq)]
pub struct SecretFilesV1 {
    /// For each file, its path and attributes in the format of [`fabric::model::InlineFile`], and its content.
    pub files: Vec<(String, Vec<u8>)>,
}
pub type SecretFiles = SecretFilesV1;

records!(SecretFilesV1 = (301, 1));

impl fmt::Debug for SecretFilesV1 {
    /// Omits the contents so that they never reach a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.files.iter().map(|(path, _)| path)).finish()
    }
}

impl SecretFilesV1 {
    /// Writes the secrets to a memfd that becomes the supervisor's stdout. See [`from_stdout`](Self::from_stdout).
    pub fn to_memfd(&self) -> io::Result<OwnedFd> {
        let mut memfd = File::from(memfd_create(c"smartnode-secrets", MFdFlags::MFD_CLOEXEC)?);
        memfd.write_all(&fabric::wire::encode(self))?;
        memfd.rewind()?;
        Ok(memfd.into())
    }

    /// Reads the secrets from the stdout descriptor, then redirects stdout to /dev/null.
    pub fn from_stdout() -> io::Result<Self> {
        let mut frame = vec![];
        File::from(io::stdout().as_fd().try_clone_to_owned()?).read_to_end(&mut frame)?;
        let dev_null = nix::fcntl::open("/dev/null", OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?;
        dup2_stdout(&dev_null)?;
        fabric::wire::decode(&frame).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_omits_secret_contents() {
        let secrets = SecretFiles { files: vec![("/run/secrets/db".into(), b"hunter2".to_vec())] };
        assert_eq!(format!("{secrets:?}"), "{\"/run/secrets/db\"}");
        assert_eq!(fabric::wire::decode::<SecretFiles>(&fabric::wire::encode(&secrets)), Ok(secrets));
    }
}
