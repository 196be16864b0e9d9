//! Translates bind mounts. A machine may run on any node, so it cannot mount paths from the user's host. A folder
//! becomes a volume with a copy of its content, and a single file is embedded in the machine's spec.

use super::machine::ServiceContext;
use super::mount_error::MountError;
use super::names::sanitize;
use super::{Volume, host_access};
use crate::files::{FileKind, basename};
use crate::schema::short::is_windows_path;

/// Maximum total size of the files embedded in one machine's spec.
pub(crate) const FILES_BYTES_MAX: usize = 160 << 10;
/// Temporary host folders, whose contents are never copied.
pub(crate) const SCRATCH_FOLDERS: [&str; 2] = ["/tmp", "/var/tmp"];
/// Files that set the time zone of a host. A machine without them uses UTC.
pub const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// The cluster's substitute for a bind-mounted host path.
pub(crate) enum BindSource {
    /// A volume with the content of a folder.
    Volume(Box<Volume>),
    /// The content of a file.
    File(Vec<u8>),
    /// The mount is not needed.
    Skip,
}

impl ServiceContext<'_> {
    /// Chooses the replacement for a host path that the service `owner` mounts.
    pub(crate) fn resolve_bind(&self, source: &str, target: &str, owner: &str) -> Result<BindSource, MountError> {
        if is_windows_path(source) {
            return Err(MountError::WindowsPath { path: source.to_owned() });
        }
        if let Some(why) = host_access::mount_error(source, self.service.text_of("image").unwrap_or_default()) {
            return Err(MountError::HostPath { reason: why });
        }
        let display_path = source.strip_prefix(&format!("{}/", self.project.folder)).unwrap_or(source);
        match self.disk.kind_of(source) {
            Some(FileKind::Special) => Err(MountError::SpecialFile { display_path: display_path.to_owned() }),
            Some(FileKind::File) => {
                let bytes = self
                    .disk
                    .read(source, FILES_BYTES_MAX)
                    .map_err(|error| MountError::Read { path: display_path.to_owned(), error })?;
                if bytes.len() <= FILES_BYTES_MAX {
                    return Ok(BindSource::File(bytes));
                }
                Err(MountError::FileTooLarge { display_path: display_path.to_owned(), max_bytes: FILES_BYTES_MAX })
            }
            None if TIME_ZONE_FILES.contains(&source) => Ok(BindSource::Skip),
            None if is_file_name(source) && is_file_name(target) => {
                Err(MountError::FileNotFound { display_path: display_path.to_owned() })
            }
            found => {
                let filled_from = found.filter(|_| !SCRATCH_FOLDERS.contains(&source)).map(|_| source.to_owned());
                let legacy_name = sanitize(&format!("{}-{owner}-from-{display_path}", self.project.name));
                Ok(BindSource::Volume(Box::new(Volume {
                    filled_from,
                    sources: [self.project_relative_path(source)].into(),
                    folder: Some(source.to_owned()),
                    formerly: [(self.key.clone(), legacy_name)].into(),
                    ..Volume::named(self.folder_volume_name(source, display_path))
                })))
            }
        }
    }

    /// A path in a form that does not depend on where the project is checked out.
    fn project_relative_path(&self, source: &str) -> String {
        match source.strip_prefix(&self.project.folder) {
            Some(rest) if rest.is_empty() || rest.starts_with('/') => format!(".{rest}"),
            _ => source.to_owned(),
        }
    }

    /// The name of the volume that replaces a folder. Services that mount the same folder get the same volume.
    fn folder_volume_name(&self, source: &str, display_path: &str) -> String {
        let project = &self.project.name;
        // Use a fixed name for the project folder itself, since its path differs between hosts.
        let display_path = if source == self.project.folder { "project" } else { display_path };
        let name = sanitize(&format!("{project}-{display_path}"));
        let mut declared = self.project.root.entries("volumes");
        let is_taken = declared.any(|(key, volume)| sanitize(volume.text_of("name").unwrap_or(key)) == name);
        if is_taken { sanitize(&format!("{project}-from-{display_path}")) } else { name }
    }
}

/// Guesses whether a path names a file: true if it has an extension other than `.d`, since `conf.d` is usually a
/// folder.
fn is_file_name(path: &str) -> bool {
    basename(path).rsplit_once('.').is_some_and(|(name, kind)| !name.is_empty() && !kind.is_empty() && kind != "d")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_folders_are_distinguished_by_name() {
        assert!(["./nginx.conf", "/a/b.log"].into_iter().all(is_file_name));
        assert!(!["./data", "/etc/nginx/conf.d", "./.config", "a."].into_iter().any(is_file_name));
    }
}
