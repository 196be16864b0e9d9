//! Connections to other sites.

pub(crate) mod claims;
pub(crate) mod dial;
pub(crate) mod handshake;
pub(crate) mod revocation;
pub(crate) mod secrets;
pub(crate) mod streams;

pub use handshake::accept_connection;
