//! One format for trees of files, used for images and for transfers of machines' writable layers.
//!
//! What is absent: the files' content (blocks are referred to by digest; callers store and transfer them), and decisions
//! about machines.

pub mod confined;
pub mod entry;
pub mod flush;
pub mod limits;
pub mod scan;
pub mod write;
