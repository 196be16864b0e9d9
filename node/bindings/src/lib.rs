//! Serves the bindings of apps on workerd.
//!
//! workerd sends each call of a binding as an HTTP request. Each module implements one of those protocols. They run in
//! the app's own machine, so they can reach only the app's data.

mod http;

pub use crate::http::{Body, full, text_response};
