//! The domain model: ledger records and the data that nodes exchange.
//!
//! Archive layouts never change once released. New fields go into a record's extension ([`crate::extension`]), such as
//! [`MachineOptions`] for a machine spec. Values are plain data; [`check`] validates them on input.

mod access;
pub mod check;
pub mod firewall;
mod guest;
mod image_usage;
mod machine;
mod names;
mod network;
mod node;
mod options;
mod overlay;
mod service;
mod tenant_policy;
mod usage;
mod vm_spec;
mod volume;

pub use access::*;
pub use guest::*;
pub use image_usage::total_image_bytes;
pub use machine::*;
pub use names::{INTERNAL_DOMAIN, Name, NameError};
pub use network::*;
pub use node::*;
pub use options::*;
pub use overlay::*;
pub use service::*;
pub use tenant_policy::*;
pub use usage::*;
pub use volume::*;
