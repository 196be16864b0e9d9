//! Moves busy ingress connections between nodes from QUIC to TLS over TCP, which needs less CPU time and bypasses the
//! daemon of the ingress node.
//!
//! 1. Every connection starts as a QUIC stream, whose header has a random [`Ticket`]. The machine's node authorizes the
//!    stream and passes it to its [`Server`].
//! 2. Once the connection is busy, the proxy's [`Client`] requests that node's [`Endpoint`] over QUIC, connects to it and
//!    presents the ticket. Data keeps flowing meanwhile, so a blocked port delays no request.
//! 3. Each side, the client first, sends over TCP how many bytes it has written to the QUIC stream, and continues on
//!    TCP. The other side reads exactly that many before it follows.
//! 4. The QUIC stream stays open. It holds the tenant's share and delays a stop, and its end closes the connection.

mod buffer;
mod client;
mod copy;
mod handshake;
mod server;
mod socket;
#[cfg(test)]
mod tests;
mod tunnel;

pub use client::{Client, EndpointSource};
pub use handshake::{Endpoint, Ticket, new_ticket};
pub use server::Server;
