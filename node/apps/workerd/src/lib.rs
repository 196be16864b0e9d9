//! Configures and supervises workerd for one app.
//!
//! The supervisor runs in the app's machine, or in `app dev`. It writes workerd's configuration, serves the bindings on
//! a Unix socket, delivers events, and kills and restarts a process that exceeds its limits. Requests pass through the
//! supervisor only for static assets or the client's address; otherwise workerd accepts on the app's port itself.
#![expect(clippy::disallowed_methods, reason = "runs in the app's process, which is not simulated")]

mod app;
mod background;
mod check;
mod config;
mod error;
mod events;
mod exports;
mod front;
mod logs;
mod os;
mod peers;
mod port;
mod process;
mod procfs;
mod remote;
mod server;
mod services;
mod shutdown;
mod store_server;
mod supervisor;
mod upstream;
mod watchdog;

pub use crate::app::{Bundle, PACKED_FILE, Peers, Settings};
pub use crate::check::{Checked, check, guess_entrypoints};
pub use crate::error::{Error, EventError, StartError};
pub use crate::server::Listener;
pub use crate::store_server::serve_stores;
pub use crate::supervisor::{Endpoint, run_once, serve};
