//! The processes that run inside an app's machine: `app-server`, which serves the app on one of its engines, and
//! `app db serve`, which reads and writes its databases and buckets ([`data`]).
//!
//! The command line runs the same code on a developer's host, for `app dev` and `--local`. This package sends no
//! requests to the admin API. Stored machine specs contain [`AppServerArgs`], so never rename or remove a flag.

mod args;
mod cron;
pub mod data;
mod engine;
mod errors;
mod process;
mod server;

pub use self::args::{
    AppServerArgs, Engine, InvalidListenAddress, LimitArgs, ListenAddress, parse_listen, parse_server_args,
};
pub use self::errors::{app_error, workerd_error};
pub use self::process::{console_logger, stop_signal};
pub use self::server::{configure_bindings, serve};
