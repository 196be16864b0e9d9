//! JavaScript apps: modules that export `fetch` and `scheduled`, as on Cloudflare Workers, Deno and Bun.
//!
//! A process runs one app: an HTTP server (`server`) around one engine (`engine`), which is QuickJS on its own thread.
//! QuickJS is not a security boundary, so the process runs in a machine of the cluster, and never inside the daemon. Most
//! of the web's APIs are written in JavaScript, in `web/`, on top of a few functions of `engine::native`.
//!
//! This package does not use the fabric or the ledger. The command line deploys apps as machines. An app's image
//! contains only its modules. The node adds its own binary at each start, so upgrading a node upgrades the engine.

pub mod client_headers;
pub mod compatibility;
pub mod database;
pub mod egress;
pub mod engine;
pub mod export;
pub mod limits;
pub mod placement;
pub mod program;
pub mod responses;
pub mod server;
pub mod socket;
pub mod template;
pub mod testing;
pub mod worker;
