//! Limits connections and requests per client, so that one client cannot starve the others.
//!
//! A few addresses can together fill the ingress. A new connection then replaces the oldest connection of a client with
//! at least the average number of connections, provided that its own client has fewer.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use fabric::RateLimiter;
use futures_util::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};

use crate::limits::*;

#[derive(Debug, Default)]
struct Eviction {
    is_evicted: AtomicBool,
    task: AtomicWaker,
}

#[derive(Debug, Default)]
struct ClientCounts {
    connections: usize,
    /// Oldest first. Connections of trusted proxies are not listed.
    evictable: Vec<Arc<Eviction>>,
    requests: Arc<AtomicUsize>,
}

#[derive(Debug, Default)]
struct Counts {
    connections: usize,
    clients: BTreeMap<IpAddr, ClientCounts>,
    /// The total length of the clients' `evictable` lists.
    evictable: usize,
    /// The search for the next victim starts here, so that a flood does not cause a full scan per connection.
    last_victim: Option<IpAddr>,
}

impl Counts {
    /// Evicts a connection in favour of a client that has `held` connections, if that is fair.
    fn evict(&mut self, held: usize) -> Option<()> {
        let average = self.evictable.div_ceil(self.clients.len());
        if held >= average || self.connections >= CONNECTIONS_MAX + EVICTIONS_PENDING_MAX {
            return None;
        }
        let rest = self.last_victim.into_iter().flat_map(|last| self.clients.range(last..));
        let (&key, _) = rest.chain(&self.clients).find(|(_, client)| client.evictable.len() >= average)?;
        let victim = self.clients.get_mut(&key)?.evictable.remove(0);
        (self.evictable, self.last_victim) = (self.evictable - 1, Some(key));
        victim.is_evicted.store(true, Ordering::Release);
        victim.task.wake();
        Some(())
    }
}

/// Counts and limits the connections of all clients. Clones share the counts.
#[derive(Debug, Default, Clone)]
pub(crate) struct ClientLimiter(Arc<Mutex<Counts>>);

/// The key under which a client's limits are tracked. For IPv6 this is the /64 prefix, since one host can use any
/// address in it.
pub(crate) fn client_key(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
    }
}

impl ClientLimiter {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock()
    }

    /// Admits a connection, which counts towards the limits until the result is dropped. Returns `None` if the
    /// per-client limit is reached, or the total limit is reached and no connection can be evicted.
    pub(crate) fn admit(&self, address: IpAddr) -> Option<ClientConnection> {
        self.admit_peer(address, false)
    }

    /// Like [`Self::admit`], but without the per-client limit, since a proxy serves many clients.
    pub(crate) fn admit_proxy(&self, address: IpAddr) -> Option<ClientConnection> {
        self.admit_peer(address, true)
    }

    fn admit_peer(&self, address: IpAddr, is_proxy: bool) -> Option<ClientConnection> {
        let address = address.to_canonical();
        let key = client_key(address);
        let mut counts = self.counts();
        let count = counts.clients.get(&key).filter(|_| !is_proxy).map_or(0, |client| client.connections);
        if count >= CLIENT_CONNECTIONS_MAX {
            return None;
        }
        if counts.connections >= CONNECTIONS_MAX {
            counts.evict(count)?;
        }
        counts.evictable += usize::from(!is_proxy);
        counts.connections += 1;
        let client = counts.clients.entry(key).or_default();
        client.connections += 1;
        let eviction = Arc::<Eviction>::default();
        if !is_proxy {
            client.evictable.push(eviction.clone());
        }
        let requests = client.requests.clone();
        Some(ClientConnection { clients: self.clone(), key, address, is_proxied: false, requests, eviction })
    }
}

/// Limits each client's login requests, which are anonymous and cause work on a voter.
pub(crate) struct LoginRateLimiter(RateLimiter<IpAddr>);

impl Default for LoginRateLimiter {
    fn default() -> Self {
        LoginRateLimiter(RateLimiter::new(LOGIN_BURST, Duration::ZERO))
    }
}

impl LoginRateLimiter {
    /// Counts a request. Returns false if it exceeds the rate.
    pub(crate) fn admit(&self, address: IpAddr) -> bool {
        self.0.reserve(&client_key(address), LOGINS_PER_SECOND, tokio::time::Instant::now()).is_some()
    }
}

#[derive(Debug)]
pub(crate) struct ClientConnection {
    clients: ClientLimiter,
    key: IpAddr,
    pub address: IpAddr,
    /// Whether a trusted proxy reported `address` with the PROXY protocol.
    pub is_proxied: bool,
    requests: Arc<AtomicUsize>,
    eviction: Arc<Eviction>,
}

impl ClientConnection {
    /// Returns when the connection must close in favour of another client. Only the task that polled last is woken.
    pub(crate) fn evicted(&self) -> impl Future<Output = ()> + use<> {
        let eviction = self.eviction.clone();
        poll_fn(move |cx| {
            eviction.task.register(cx.waker());
            if eviction.is_evicted.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
        })
    }

    /// Admits a request, which counts until it is dropped. `None` if the client has too many in flight.
    pub(crate) fn admit_request(&self) -> Option<PendingRequest> {
        let pending = PendingRequest(self.requests.clone());
        (pending.0.fetch_add(1, Ordering::Relaxed) < CLIENT_REQUESTS_MAX).then_some(pending)
    }
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        let counts = &mut *self.clients.counts();
        counts.connections -= 1;
        let Some(client) = counts.clients.get_mut(&self.key) else { return };
        client.connections -= 1;
        if let Some(at) = client.evictable.iter().position(|other| Arc::ptr_eq(other, &self.eviction)) {
            client.evictable.remove(at);
            counts.evictable -= 1;
        }
        if client.connections == 0 {
            counts.clients.remove(&self.key);
        }
    }
}

/// Counts a request towards its client's limit until dropped.
#[derive(Debug)]
pub(crate) struct PendingRequest(Arc<AtomicUsize>);

impl Drop for PendingRequest {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_limited_per_client() {
        let clients = ClientLimiter::default();
        let admit = |address: &str| clients.admit(address.parse().unwrap());
        let mut connections: Vec<ClientConnection> =
            (0..CLIENT_CONNECTIONS_MAX).map(|_| admit("192.0.2.1").unwrap()).collect();
        assert!(admit("192.0.2.1").is_none() && admit("::ffff:192.0.2.1").is_none());
        assert!(admit("192.0.2.2").is_some());
        connections.pop();
        assert!(admit("192.0.2.1").is_some());
        assert!(clients.admit_proxy("192.0.2.1".parse().unwrap()).is_some());

        let network: Vec<ClientConnection> =
            (0..CLIENT_CONNECTIONS_MAX).map(|host| admit(&format!("2001:db8::{host:x}")).unwrap()).collect();
        assert!(admit("2001:db8::ffff:1").is_none() && admit("2001:db8:0:1::1").is_some());
        drop((connections, network));
        assert!(clients.counts().clients.is_empty() && clients.counts().connections == 0);
    }

    #[test]
    fn a_full_ingress_evicts_only_from_the_largest_clients() {
        let clients = ClientLimiter::default();
        let admit = |client: usize| clients.admit([10, 0, (client >> 8) as u8, client as u8].into());
        let is_evicted = |conn: &ClientConnection| conn.eviction.is_evicted.load(Ordering::Relaxed);
        let mut others: Vec<_> = (0..600).map(|number| admit(number / 6).unwrap()).collect();
        others.extend((0..2_000).map(|_| clients.admit_proxy([9, 0, 0, 1].into()).unwrap()));
        let mut flood: Vec<_> = (0..2 * CONNECTIONS_MAX).filter_map(|number| admit(100 + number % 20)).collect();
        assert_eq!(others.len() + flood.len(), CONNECTIONS_MAX);

        others.extend((200..1_000).map_while(admit));
        assert_eq!(clients.counts().connections, CONNECTIONS_MAX + EVICTIONS_PENDING_MAX);
        flood.retain(|conn| !is_evicted(conn));
        assert_eq!(clients.counts().connections, CONNECTIONS_MAX);
        assert!(admit(0).is_some() && !others.iter().any(is_evicted));
        drop((others, flood));
        assert_eq!(clients.counts().evictable, 0);
    }

    #[test]
    fn a_login_flood_does_not_block_other_clients() {
        let rate = LoginRateLimiter::default();
        let admitted = (0..10_000).take_while(|_| rate.admit([192, 0, 2, 1].into())).count();
        assert!((200..10_000).contains(&admitted), "{admitted}");
        assert!(rate.admit([192, 0, 2, 2].into()));
    }

    #[test]
    fn a_client_has_a_bounded_number_of_requests() {
        let connection = ClientLimiter::default().admit("192.0.2.1".parse().unwrap()).unwrap();
        let mut pending: Vec<PendingRequest> =
            (0..CLIENT_REQUESTS_MAX).map(|_| connection.admit_request().unwrap()).collect();
        assert!(connection.admit_request().is_none());
        pending.pop();
        assert!(connection.admit_request().is_some());
    }
}
