//! Serves the bindings of apps on workerd.
//!
//! workerd sends each call of a binding as an HTTP request. Each module implements one of those protocols. They run in
//! the app's own machine, so they can reach only the app's data.

pub mod assets;
pub mod cache;
mod conditional;
pub mod d1;
pub mod embedded;
mod http;
pub mod hyperdrive;
pub mod kv;
mod local_db;
pub mod queues;
pub mod r2;
pub mod version;

pub use crate::http::{Body, full, text_response};
