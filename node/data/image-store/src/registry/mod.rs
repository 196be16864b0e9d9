//! Registry images: references, credentials, platforms, and pulling into the store.
//!
//! Out of scope: pushing, and storing credentials on nodes. This uses reqwest directly, because registry client
//! libraries hide the retry delay, buffer responses of any size, and reuse the first login for all callers.

mod challenge;
mod client;
pub mod credentials;
mod error;
mod platform;
mod policy;
mod pull;
mod reference;
mod syntax;

pub use crate::oci::assemble::ImportError;
pub use client::fetch_page;
pub use credentials::Credentials;
pub use error::RegistryError;
pub use platform::{InvalidPlatform, Platform};
pub use policy::RegistryPolicy;
pub use pull::{ProgressFn, PullRequest, pull, resolve_digest, verify_login};
pub use reference::{Reference, ReferenceError};
