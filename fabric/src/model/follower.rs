//! Followers: the machines that poll the repositories of git sources.

use super::MachineSpec;

/// The label of a follower's service and machines. Its value is the source's name.
pub const GIT_SOURCE_LABEL: &str = "git-source";
/// File name of the admin API's socket in a follower's [`NODE_SOCKETS_DIR`](super::NODE_SOCKETS_DIR).
pub const ADMIN_SOCKET: &str = "admin.sock";
/// The cap on the files that a follower writes.
pub const GIT_FOLLOWER_DISK_BYTES: u64 = 3 << 30;

/// The name of a source's follower service.
pub fn git_follower_service(source: &str) -> String {
    format!("git-{source}")
}

impl MachineSpec {
    /// Whether the machine gets a follower's socket and disk cap. Any member can write such a spec: only the ledger's
    /// record of the source grants rights.
    pub fn is_git_follower(&self) -> bool {
        self.options.engine && self.labels.contains_key(GIT_SOURCE_LABEL)
    }
}
