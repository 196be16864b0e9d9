//! Limits on the size of an app, and on each of its requests.

use std::time::Duration;

/// Maximum total size of an app's modules.
pub const PROGRAM_BYTES_MAX: usize = 8 << 20;
/// Maximum number of modules in an app.
pub const MODULES_MAX: usize = 1000;
/// Maximum number of pending timers per app.
pub const TIMERS_MAX: usize = 10_000;
/// Maximum number of key-value store and database queries per request, combined.
pub const STORE_QUERIES_MAX: u32 = 1000;
/// Maximum concurrent connections to the app's key-value store; further queries wait. The node accepts twice as many,
/// to allow for connections that are still closing.
pub const STORE_CONNECTIONS_MAX: usize = 32;
/// The size of an app's `caches` is its memory limit divided by this value.
pub const CACHE_MEMORY_DIVISOR: usize = 8;
/// Timeout of one database query.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one migration, or of one script of `app db exec`.
pub const SCRIPT_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum size of one statement of `app db import`.
pub const STATEMENT_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a database value or row.
pub const ROW_BYTES_MAX: i32 = 2 << 20;
/// Maximum size of the result of one database query.
pub const RESULT_BYTES_MAX: usize = 16 << 20;
/// What each value counts towards [`RESULT_BYTES_MAX`] besides its text or bytes. This bounds the memory of a result
/// with many small values.
pub const RESULT_VALUE_BYTES: usize = 16;
/// Maximum number of redirects that one `fetch` follows.
pub const REDIRECTS_MAX: u32 = 20;
/// Time-out for connecting to another host.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum concurrent connections to an app; further ones wait.
pub const CONNECTIONS_MAX: usize = 4096;
/// Timeout for receiving a request's headers.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of open WebSockets per app.
pub const SOCKETS_MAX: usize = 4096;
/// Maximum size of an incoming WebSocket message.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a WebSocket's send queue. A WebSocket that would exceed it is closed.
pub const SOCKET_QUEUE_BYTES_MAX: usize = 4 << 20;
/// Read buffer of one websocket.
pub const SOCKET_BUFFER_BYTES: usize = 8 << 10;
/// A WebSocket sends a ping when its peer has been idle for this long, and closes if the peer stays silent for another
/// such period.
pub const SOCKET_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the peer to acknowledge a websocket close.
pub const SOCKET_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum native memory for one HTMLRewriter parsing pass, which buffers the open elements and any unfinished tag or
/// comment.
pub const HTML_BUFFER_BYTES_MAX: usize = 16 << 20;
/// Maximum length of an HTMLRewriter selector.
pub const SELECTOR_BYTES_MAX: usize = 8 << 10;
/// Maximum number of opening parentheses in an HTMLRewriter selector. This bounds the recursion depth of the selector
/// parser.
pub const SELECTOR_PARENTHESES_MAX: usize = 64;
/// JavaScript stack size.
pub const STACK_BYTES: usize = 1 << 20;
/// Stack size of the engine's thread. Larger than [`STACK_BYTES`], since JavaScript calls native functions.
pub const THREAD_STACK_BYTES: usize = 8 << 20;

/// Limits of an app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// CPU time per request until its response starts. Each further response chunk and each websocket event gets the
    /// same budget again.
    pub cpu: Duration,
    /// Maximum memory of the app, shared by all its requests.
    pub memory_bytes: usize,
    /// Timeout for the response to start. `waitUntil` tasks get the same amount of time after the response.
    pub wall_time: Duration,
    /// Maximum size of a request body.
    pub body_bytes: usize,
    /// Maximum number of `fetch` calls per request.
    pub subrequests: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            cpu: Duration::from_secs(1),
            memory_bytes: 128 << 20,
            wall_time: Duration::from_secs(30),
            body_bytes: 10 << 20,
            subrequests: 50,
        }
    }
}
