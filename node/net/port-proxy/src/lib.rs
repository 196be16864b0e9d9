//! The proxy process, which serves a node's published ports and its ingress. It outlives the daemon, as supervisors do,
//! and connects to local machines without it, so a restart of the daemon drops none of those connections.
//!
//! | in the daemon | in the proxy | subject |
//! |---|---|---|
//! | `handle`, `manager` | `process` | listeners and routing tables |
//! | `relay` | `context` | connections to other nodes, and requests that need the ledger |
//! | | `ports` | clients of published ports |
//!
//! The daemon binds the listeners, and both processes hold them. If either one exits, the other keeps the ports open and
//! passes them to its successor.
//!
//! A daemon sends tables only to a proxy that runs the same binary. It replaces any other proxy, which then finishes
//! its connections and exits. Tables can therefore change freely between versions, and only `protocol` must be stable.

mod context;
pub mod dns;
mod handle;
mod manager;
mod ports;
mod process;
mod protocol;
mod relay;
mod relayed_stream;
mod socket;
mod table;

pub use context::Context;
pub use handle::ProxyHandle;
pub use manager::{ARGV0, Manager, RunningManager};
pub use process::{HttpServer, build_runtime, serve};
pub use protocol::{ConnectV1, ListenerV1, ProtocolV1, StreamKindV1};
pub use relay::{Backend, Upstream};
pub use relayed_stream::RelayedStream;
pub use smartnode_tcp_tunnel::{Endpoint, Ticket};
pub use socket::{PROXY_SOCKET, RELAY_SOCKET, stop_all};
pub use table::{PortRoute, PortTable, PortTarget, Section, decode_table, encode_table};
