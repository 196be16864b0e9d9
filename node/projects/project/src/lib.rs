//! Project rules that the CLI and the cluster must apply identically: the uploaded source, folder manifests, and the
//! volume of each folder.
//!
//! They are separate from `smartnode-deploy` so that the CLI compiles in parallel with the daemon's packages.

pub mod conflicts;
mod content;
mod image_volumes;
mod layout;
pub mod manifest;
mod source;

pub use content::{ReadOnlyFolder, mount_as_content, mounts_folder};
pub use image_volumes::image_volume_mounts;
pub use layout::{Claims, Layout, is_folder, mount_source, nest_folders, relative_path};
pub use source::source_of;

/// The entry of a source's `files` that holds the compose file as written. Version 0.4 ignores unreferenced files, but
/// would reject a new field.
pub const ORIGINAL_PATH: &str = "/.smartnode/compose.yaml";

/// The label that all machines of a project have.
pub const PROJECT_LABEL: &str = "project";
/// A label that `up` always sets. It distinguishes a project's services from others that a user gave [`PROJECT_LABEL`].
pub const COMPOSED_LABEL: &str = "aliases";
