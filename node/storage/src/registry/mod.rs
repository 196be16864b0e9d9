//! Images from registries: their names, credentials and platforms, and pulling them into the store.
//!
//! What is absent: pushing, and storing credentials on nodes. This uses reqwest directly: client libraries for registries
//! hide how long to wait before a retry, read answers of any size into memory, and reuse the first login for all callers.

mod challenge;
mod client;
pub mod credentials;
mod error;
mod patience;
mod platform;
mod pull;
mod reach;
mod reference;
mod syntax;

pub use crate::oci::take::TakeError;
pub(crate) use client::connect_to;
pub use client::page;
pub use credentials::Credentials;
pub use error::RegistryError;
pub(crate) use patience::Fault;
pub use patience::Patience;
pub use platform::Platform;
pub use pull::{Pull, Tell, newest, pull, sign_in};
pub use reach::Reach;
pub use reference::{Reference, ReferenceError};
