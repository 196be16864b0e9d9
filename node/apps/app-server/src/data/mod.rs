//! The requests of `app db` and `app r2`, and their execution next to an app's files.
//!
//! The command line sends them to `app db serve` in the machine with the volume, or executes them itself for `--local`.

mod chunks;
mod objects;
mod request;
mod transfer;

pub use smartnode_bindings::r2::transfer::{ListedObject, NewObject, etag};

pub use self::chunks::{encode_chunk, take_chunk};
pub use self::objects::{DOWNLOAD_KEYS_MAX, ObjectRequest};
pub use self::request::{Location, MESSAGE_BYTES_MAX, Outcome, Request, RequestError, select, serve_request};
pub use self::transfer::{Transfer, Variables, serve_transfer};
