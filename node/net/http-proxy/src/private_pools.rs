//! Keeps connections that carried a login for the client that logged in.
//!
//! NTLM and Negotiate authenticate a connection, not a request (RFC 4559, section 6). Any later request on it acts as
//! that user, so it never returns to a shared pool, and it closes with the client's connection.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::Request;
use parking_lot::Mutex;

use crate::headers::has_connection_login;
use crate::limits::PRIVATE_POOLS_MAX;
use crate::pool::Pool;
use crate::table::MachinePort;

struct PrivatePool {
    /// A trusted proxy's connection carries the requests of several clients.
    client: IpAddr,
    /// Identifies the TLS settings of the connections.
    shared: Pool,
    pool: Pool,
}

/// The pools of one client connection. Also a request extension.
#[derive(Default, Clone)]
pub(crate) struct PrivatePools(Arc<Mutex<Vec<PrivatePool>>>);

impl PrivatePools {
    /// Adds the extension to a request that logs in, or follows a login.
    pub(crate) fn attach<B>(&self, request: &mut Request<B>) {
        if has_connection_login(request.headers()) || !self.0.lock().is_empty() {
            request.extensions_mut().insert(self.clone());
        }
    }

    /// The pool that replaces `shared` for a client that logs in now or has done so.
    pub(crate) fn select(&self, client: IpAddr, shared: &Pool, logs_in: bool) -> Option<Pool> {
        let mut pools = self.0.lock();
        if let Some(found) = pools.iter().find(|it| it.client == client && it.shared.is_same(shared)) {
            return Some(found.pool.clone());
        }
        let pool = logs_in.then(|| shared.new_private())?;
        if pools.len() == PRIVATE_POOLS_MAX {
            pools.remove(0);
        }
        pools.push(PrivatePool { client, shared: shared.clone(), pool: pool.clone() });
        Some(pool)
    }

    pub(crate) fn has_connection(&self, client: IpAddr, endpoint: MachinePort) -> bool {
        self.0.lock().iter().any(|it| it.client == client && it.pool.contains(endpoint))
    }
}
