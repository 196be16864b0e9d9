//! Runs stores and the protocol on a real host.
//!
//! The primary's content is a FUSE file, which a loop device presents to machines. Two processes serve it, and both
//! outlive the daemon: a parent that holds the FUSE connection, and the block server ([`command`] starts both). The
//! daemon configures the server through a socket ([`Client`]), and relays its connections to the copies. A copy has no
//! mounted file system, so it runs inside its node's daemon ([`CopyStore`]).
#![expect(clippy::disallowed_methods, reason = "the simulator has its own driver")]

mod checkpointer;
mod content;
mod control;
mod copy;
mod files;
mod fuse;
mod links;
mod parent;
mod process;
mod resident;
mod verifier;
mod volume;
mod watchdog;

pub use self::content::ServedFile;
pub use self::control::{Client, Command, call, checkpoint};
pub use self::copy::CopyStore;
pub use self::files::{CORRUPTION_MARKER, identify_store, open_store, store_of};
pub use self::parent::{Parent, command};
pub use self::process::dispatch;
pub use self::resident::lock_code;
