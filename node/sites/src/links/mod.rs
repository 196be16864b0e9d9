//! Connections to other sites.

pub(crate) mod dial;
pub(crate) mod handshake;
pub(crate) mod secrets;
pub(crate) mod streams;
pub(crate) mod table;

pub use handshake::accept_connection;
