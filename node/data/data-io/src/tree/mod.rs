//! The file tree format shared by images and by transfers of writable layers.
//!
//! Out of scope: file content (blocks are referenced by digest; callers store and transfer them), and decisions about
//! machines.

pub mod confined;
pub mod entry;
pub mod flush;
pub mod limits;
#[cfg(target_os = "linux")]
pub mod scan;
pub mod write;
