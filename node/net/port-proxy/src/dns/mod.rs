//! The DNS standby: a process that serves the machines' DNS queries while no daemon does.
//!
//! The daemon serves DNS from its own indexes, which are always current. It passes its sockets and a `snapshot` of the
//! names to the standby, which starts serving when their connection closes. Queries wait in the sockets meanwhile. The
//! next daemon takes the sockets back, starts its own standby, and then dismisses the old one.
//!
//! The standby is separate from the proxy process, which runs only while the node has listeners. `manager` runs in the
//! daemon, and `process` in the standby. Only `messages` must be stable between versions.

mod manager;
mod messages;
mod process;
mod snapshot;

pub use manager::{ARGV0, DnsStandby, SnapshotSource};
pub use messages::DNS_SOCKET;
pub use process::serve;
pub use snapshot::{NameSnapshot, NetworkNames};
