//! Client-level tests of the server: sample routes behind a real Unix socket and TCP port.

mod archives;
mod bodies;
mod calls;
mod documents;
mod freshness;
mod hostile;
mod permissions;
mod reads;
pub(crate) mod sample;
mod sessions;
mod streams;
mod writes;
