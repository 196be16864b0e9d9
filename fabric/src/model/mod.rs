//! The domain model: records of the ledger, and what nodes tell each other.
//!
//! Archives never change once released. A record gains fields by its extension ([`crate::extension`]), as a machine's
//! spec does by [`MachineOptions`]. Values are plain data; [`check`] checks their limits wherever they come in.

mod access;
pub mod check;
pub mod firewall;
mod guest;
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
