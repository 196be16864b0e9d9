//! Folders of this host that operators use as volumes, and the space of mounted volumes.

use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use fabric::{Code, Refusal};
use smartnode_data_io::stream::blocking;
use smartnode_sync_volumes::server::store_of;

use super::VolumeError;
use super::device::Device;

/// Paths through which a machine could take over the host. A folder must neither contain one nor be inside one.
const PROTECTED: [&str; 14] = [
    "/proc",
    "/sys",
    "/dev",
    "/etc",
    "/boot",
    "/run",
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/root/.ssh",
    "/var/lib/docker",
    "/var/spool/cron",
];

/// Resolves symlinks, even if the last components of the path do not exist.
fn resolve(path: &Path) -> PathBuf {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Ok(found), ..) => found,
        (Err(_), Some(parent), Some(name)) => resolve(parent).join(name),
        _ => path.to_owned(),
    }
}

/// The protected path that `folder` would expose. All paths must have their links resolved.
fn exposed_path<'a>(folder: &Path, protected: &'a [PathBuf]) -> Option<&'a PathBuf> {
    protected.iter().find(|other| other.starts_with(folder) || folder.starts_with(other))
}

fn validate_blocking(path: &str, node_paths: &[PathBuf]) -> Result<String, Refusal> {
    let refuse = |code: Code, message: String| Err(Refusal::new(code, message).field("host_path", path));
    let folder = match Path::new(path).canonicalize() {
        Ok(folder) if folder.is_dir() => folder,
        Ok(_) => return refuse(Code::Invalid, format!("{path} is not a directory")),
        Err(error) => return refuse(Code::NotFound, format!("failed to open {path}: {error}")),
    };
    let protected: Vec<PathBuf> =
        PROTECTED.iter().map(Path::new).chain(node_paths.iter().map(PathBuf::as_path)).map(resolve).collect();
    if let Some(exposed) = exposed_path(&folder, &protected) {
        let message = format!("{path} exposes {}, which would let machines take over the host", exposed.display());
        return refuse(Code::Invalid, message)
            .map_err(|refusal| refusal.hint("use a directory that contains only application data"));
    }
    match folder.into_os_string().into_string() {
        Ok(folder) => Ok(folder),
        Err(_) => refuse(Code::Invalid, format!("path {path} is not valid UTF-8")),
    }
}

/// Validates a host folder for use as a volume, and returns its real path. `node_paths` are this node's data and socket
/// paths.
///
/// # Errors
/// When it is not a directory, or would expose the host to machines.
pub(super) async fn validate(path: &str, node_paths: &[PathBuf]) -> Result<String, Refusal> {
    let (path, node_paths) = (path.to_owned(), node_paths.to_owned());
    // May block for long on an unreachable network file system.
    let checked = blocking(move || validate_blocking(&path, &node_paths)).await;
    checked.unwrap_or_else(|error| Err(VolumeError::Disk(error).into()))
}

/// The space of a mounted volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeUsage {
    /// What the file system uses, without its fixed metadata.
    pub used_bytes: u64,
    /// What is available to machines.
    pub free_bytes: u64,
    /// What the volume's file takes on the host's disk.
    pub image_bytes: u64,
}

impl VolumeUsage {
    pub fn percent(&self) -> Option<u64> {
        (self.used_bytes * 100).checked_div(self.used_bytes + self.free_bytes)
    }
}

fn mounted_root(image: &Path) -> Option<OwnedFd> {
    Device::find(image).ok()?.filter(Device::is_mounted)?.mount_root().ok()
}

/// A volume's space, while a machine has it mounted. `image` is the volume's file.
pub async fn mounted_usage(image: PathBuf) -> Option<VolumeUsage> {
    let usage = blocking(move || {
        let stats = rustix::fs::fstatvfs(mounted_root(&image)?).ok()?;
        Some(VolumeUsage {
            used_bytes: stats.f_blocks.saturating_sub(stats.f_bfree) * stats.f_frsize,
            free_bytes: stats.f_bavail * stats.f_frsize,
            image_bytes: image.metadata().ok()?.blocks() * 512,
        })
    });
    usage.await.ok()?
}

/// The percentage of a volume's space that is in use, while a machine has it mounted.
pub async fn percent_used(image: PathBuf) -> Option<u64> {
    mounted_usage(image).await?.percent()
}

/// Whether a snapshot of a volume would share its blocks. Writes two small files to find out.
pub async fn shares_blocks(image: PathBuf) -> bool {
    let is_shared = move || store_of(&image).is_none() && image.parent().is_some_and(super::supports_reflinks);
    blocking(is_shared).await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::fs::DirBuilder;

    use super::*;

    #[tokio::test]
    async fn folders_that_expose_the_host_are_rejected() {
        let temp_dir = tempfile::tempdir().unwrap();
        let base = temp_dir.path().canonicalize().unwrap();
        let path_of = |name: &str| base.join(name).display().to_string();
        for name in ["media/films", "node/volumes"] {
            DirBuilder::new().recursive(true).create(path_of(name)).unwrap();
        }
        for (to, name) in [("media", "link"), ("/etc", "settings"), ("node", "hidden")] {
            std::os::unix::fs::symlink(to, path_of(name)).unwrap();
        }
        let node_paths = [base.join("node"), base.join("sockets/admin.sock")];
        assert_eq!(validate(&path_of("link/films"), &node_paths).await, Ok(path_of("media/films")));
        for (path, code) in [
            ("/", Code::Invalid),
            ("/proc/self", Code::Invalid),
            ("/etc", Code::Invalid),
            (&*path_of("settings"), Code::Invalid),
            (&*path_of("hidden/volumes"), Code::Invalid),
            (&*path_of(""), Code::Invalid),
            (&*path_of("none"), Code::NotFound),
        ] {
            assert_eq!(validate(path, &node_paths).await.unwrap_err().code, code, "{path}");
        }
    }
}
