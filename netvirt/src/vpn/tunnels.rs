//! The WireGuard tunnels of one gateway with its clients, on boringtun's protocol core. No IO: callers bring datagrams and the
//! time, and get what is to be sent. (boringtun reads a clock of its own for its sessions.)

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};

/// A private or public key.
pub type Key = [u8; 32];

/// Largest packet in a tunnel: above the largest MTU of a network.
pub const PACKET_BYTES_MAX: usize = 9_216;
/// The two tunnels of a client, and the two keys of a gateway.
const MAIN: usize = 0;
const BEACON: usize = 1;
/// Handshakes a second beyond which their senders must prove their address by a cookie.
const COOKIE_THRESHOLD: u64 = 100;
/// Handshakes a second that are read: of one address, and of all. Each costs about 0.2 ms.
const HANDSHAKES_PER_IP_MAX: u32 = 50;
const HANDSHAKES_MAX: u32 = 500;
const COOKIE_BYTES: usize = 64;
/// A client sends something every 25 s. After this time it counts as silent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(35);
/// A client that starts gets this long to reach a gateway by itself.
const STARTUP_GRACE: Duration = Duration::from_secs(2);
/// Pause between two calls of a client.
const INITIATE_INTERVAL: Duration = Duration::from_secs(5);

/// What a caller has to do.
#[derive(Debug)]
pub enum TunnelAction<'a> {
    /// Send a datagram.
    Send(SocketAddr, &'a [u8]),
    /// Pass on a packet of the client with this key.
    Packet(Key, &'a [u8]),
}

struct Identity {
    private: StaticSecret,
    public: PublicKey,
    limiter: Arc<RateLimiter>,
}

struct Tunnel {
    protocol: Tunn,
    /// Where its datagrams go.
    address: Option<SocketAddr>,
    /// When the client last sent something that cannot be a replay, and when it last began a handshake.
    last_received: Option<Duration>,
    last_handshake: Option<Duration>,
}

struct Client {
    /// Twice this number is the index of its main tunnel, and the next one that of its beacon.
    number: u32,
    tunnels: [Tunnel; 2],
    is_assigned: bool,
    last_initiated: Option<Duration>,
}

impl Client {
    fn is_active(&self, kind: usize, now: Duration, within: Duration) -> bool {
        self.tunnels[kind].last_received.is_some_and(|at| now.saturating_sub(at) < within)
    }

    /// Whether this gateway has to speak first: the client is there, and sends its packets elsewhere.
    fn needs_handshake(&self, now: Duration) -> bool {
        let (last_received, last_handshake) = (self.tunnels[MAIN].last_received, self.tunnels[BEACON].last_handshake);
        let is_quiet = last_received < last_handshake || !self.is_active(MAIN, now, IDLE_TIMEOUT);
        let is_past = |at: Option<Duration>, pause| at.is_none_or(|at| now.saturating_sub(at) >= pause);
        self.is_assigned
            && is_quiet
            && self.is_active(BEACON, now, IDLE_TIMEOUT)
            && is_past(last_handshake, STARTUP_GRACE)
            && is_past(self.last_initiated, INITIATE_INTERVAL)
    }
}

/// The tunnels of a gateway.
pub struct Tunnels {
    identities: [Identity; 2],
    clients: BTreeMap<Key, Client>,
    numbers: BTreeMap<u32, Key>,
    next: u32,
    /// The present second, the handshakes in it, and those of each address.
    handshakes: (u64, u32, BTreeMap<IpAddr, u32>),
    buffer: Vec<u8>,
}

fn tunnel(identities: &[Identity; 2], key: Key, number: u32, kind: usize) -> Tunnel {
    // With a limiter of its own, a tunnel would refuse the cookies that the gateway gives out.
    let Identity { private, limiter, .. } = &identities[kind];
    let protocol = Tunn::new(private.clone(), key.into(), None, None, 2 * number + kind as u32, Some(limiter.clone()));
    Tunnel { protocol, address: None, last_received: None, last_handshake: None }
}

impl Tunnels {
    /// A gateway without clients, from the private key of all gateways and its own.
    pub fn new(main: Key, beacon: Key) -> Self {
        let identities = [main, beacon].map(|key| {
            let private = StaticSecret::from(key);
            let public = PublicKey::from(&private);
            Identity { private, public, limiter: Arc::new(RateLimiter::new(&public, COOKIE_THRESHOLD)) }
        });
        let (clients, numbers, handshakes) = Default::default();
        Tunnels { identities, clients, numbers, next: 0, handshakes, buffer: vec![0; PACKET_BYTES_MAX + 256] }
    }

    /// Sets the clients, each with whether this gateway carries its packets.
    pub fn set(&mut self, wanted: &BTreeMap<Key, bool>) {
        self.clients.retain(|key, _| wanted.contains_key(key));
        self.numbers.retain(|_, key| wanted.contains_key(key));
        for (key, is_assigned) in wanted {
            let client = self.clients.entry(*key).or_insert_with(|| {
                // An index has 24 bits.
                while self.numbers.contains_key(&self.next) {
                    self.next = (self.next + 1) % (1 << 23);
                }
                self.numbers.insert(self.next, *key);
                let tunnels = [MAIN, BEACON].map(|kind| tunnel(&self.identities, *key, self.next, kind));
                Client { number: self.next, tunnels, is_assigned: false, last_initiated: None }
            });
            if client.is_assigned && !is_assigned {
                // A datagram of the old session would draw the client back here.
                client.tunnels[MAIN] = tunnel(&self.identities, *key, client.number, MAIN);
            }
            client.is_assigned = *is_assigned;
        }
    }

    /// Whether a client has sent to the main key here a moment ago.
    pub fn has_recent_traffic(&self, key: &Key, now: Duration) -> bool {
        self.clients.get(key).is_some_and(|client| client.is_active(MAIN, now, STARTUP_GRACE))
    }

    /// Whether this gateway could call a client.
    pub fn can_reach(&self, key: &Key, now: Duration) -> bool {
        self.clients.get(key).is_some_and(|client| client.is_active(BEACON, now, IDLE_TIMEOUT))
    }

    fn allow_handshake(&mut self, now: Duration, from: IpAddr) -> bool {
        if self.handshakes.0 != now.as_secs() {
            self.handshakes = (now.as_secs(), 0, BTreeMap::new());
        }
        let (_, total, per_ip) = &mut self.handshakes;
        let is_allowed =
            *total < HANDSHAKES_MAX && per_ip.get(&from).is_none_or(|count| *count < HANDSHAKES_PER_IP_MAX);
        if is_allowed {
            *total += 1;
            *per_ip.entry(from).or_default() += 1;
        }
        is_allowed
    }

    /// The client that begins a handshake, and the key for which it asks.
    fn identify_initiator(
        &mut self,
        now: Duration,
        from: SocketAddr,
        datagram: &[u8],
        out: &mut dyn FnMut(TunnelAction<'_>),
    ) -> Option<(Key, usize)> {
        for kind in [MAIN, BEACON] {
            match self.identities[kind].limiter.verify_packet(Some(from.ip()), datagram, &mut [0; COOKIE_BYTES]) {
                Ok(Packet::HandshakeInit(init)) if self.allow_handshake(now, from.ip()) => {
                    let Identity { private, public, .. } = &self.identities[kind];
                    return Some((parse_handshake_anon(private, public, &init).ok()?.peer_static_public, kind));
                }
                Err(TunnResult::WriteToNetwork(cookie)) => out(TunnelAction::Send(from, cookie)),
                _ => {}
            }
        }
        None
    }

    /// Takes a datagram from anybody.
    pub fn receive(&mut self, now: Duration, from: SocketAddr, datagram: &[u8], out: &mut dyn FnMut(TunnelAction<'_>)) {
        let Ok(packet) = Tunn::parse_incoming_packet(datagram) else { return };
        let by_index = |index: u32| Some((*self.numbers.get(&(index >> 9))?, (index >> 8) as usize & 1));
        let (found, is_fresh) = match &packet {
            Packet::PacketData(_) if datagram.len() > PACKET_BYTES_MAX => return,
            Packet::PacketData(data) => (by_index(data.receiver_idx), true),
            Packet::HandshakeResponse(response) => (by_index(response.receiver_idx), true),
            Packet::PacketCookieReply(cookie) => (by_index(cookie.receiver_idx), false),
            Packet::HandshakeInit(_) => (self.identify_initiator(now, from, datagram, out), false),
        };
        let Some((key, kind)) = found else { return };
        let Some(client) = self.clients.get_mut(&key) else { return };
        let tunnel = &mut client.tunnels[kind];
        match tunnel.protocol.decapsulate(Some(from.ip()), datagram, &mut self.buffer) {
            TunnResult::Err(_) => return,
            TunnResult::WriteToNetwork(cookie) if cookie.len() == COOKIE_BYTES => {
                return out(TunnelAction::Send(from, cookie));
            }
            TunnResult::WriteToNetwork(response) => out(TunnelAction::Send(from, response)),
            TunnResult::WriteToTunnelV4(packet, _) | TunnResult::WriteToTunnelV6(packet, _) if kind == MAIN => {
                out(TunnelAction::Packet(key, packet));
            }
            _ => {}
        }
        if matches!(packet, Packet::HandshakeInit(_)) {
            tunnel.last_handshake = Some(now);
        }
        if is_fresh {
            (tunnel.address, tunnel.last_received) = (Some(from), Some(now));
        }
    }

    /// Sends a packet to a client. Without a session it is dropped, as on a link that is down.
    pub fn send(&mut self, key: &Key, packet: &[u8], out: &mut dyn FnMut(TunnelAction<'_>)) {
        let Some(Client { tunnels: [main, _], is_assigned: true, .. }) = self.clients.get_mut(key) else { return };
        if let Some(at) = main.address
            && packet.len() <= PACKET_BYTES_MAX
            && main.protocol.time_since_last_handshake().is_some()
            && let TunnResult::WriteToNetwork(datagram) = main.protocol.encapsulate(packet, &mut self.buffer)
        {
            out(TunnelAction::Send(at, datagram));
        }
    }

    /// Runs the timers, and calls clients that are due. Needed a few times a second.
    pub fn tick(&mut self, now: Duration, out: &mut dyn FnMut(TunnelAction<'_>)) {
        self.identities.iter().for_each(|identity| identity.limiter.reset_count());
        for client in self.clients.values_mut() {
            for (tunnel, may_send) in client.tunnels.iter_mut().zip([client.is_assigned, true]) {
                if let TunnResult::WriteToNetwork(datagram) = tunnel.protocol.update_timers(&mut self.buffer) {
                    tunnel
                        .address
                        .filter(|_| may_send)
                        .into_iter()
                        .for_each(|at| out(TunnelAction::Send(at, datagram)));
                }
            }
            if client.needs_handshake(now)
                && let [main, Tunnel { address: Some(at), .. }] = &mut client.tunnels
                && let TunnResult::WriteToNetwork(init) =
                    main.protocol.format_handshake_initiation(&mut self.buffer, true)
            {
                client.last_initiated = Some(now);
                out(TunnelAction::Send(*at, init));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: Key = [9; 32];
    const PACKET: [u8; 20] = [0x45, 0, 0, 20, 0, 0, 0, 0, 64, 17, 0, 0, 10, 0, 0, 9, 10, 0, 0, 2];

    fn public(private: Key) -> Key {
        PublicKey::from(&StaticSecret::from(private)).to_bytes()
    }

    fn peer(gateway_key: Key) -> Tunn {
        Tunn::new(CLIENT.into(), public(gateway_key).into(), None, None, 7, None)
    }

    fn gateway(is_assigned: bool) -> Tunnels {
        let mut gateway = Tunnels::new([1; 32], [2; 32]);
        gateway.set(&[(public(CLIENT), is_assigned)].into());
        gateway
    }

    fn outgoing(result: TunnResult<'_>) -> Option<Vec<u8>> {
        if let TunnResult::WriteToNetwork(datagram) = result { Some(datagram.to_vec()) } else { None }
    }

    /// Carries a datagram of the client and all answers back and forth. Returns the packets that have arrived.
    fn exchange(client: &mut Tunn, gateway: &mut Tunnels, second: u64, mut next: Option<Vec<u8>>) -> Vec<Vec<u8>> {
        let mut arrived = Vec::new();
        while let Some(datagram) = next.take() {
            gateway.receive(Duration::from_secs(second), ([192, 0, 2, 1], 5).into(), &datagram, &mut |out| match out {
                TunnelAction::Send(_, response) => next = outgoing(client.decapsulate(None, response, &mut [0; 256])),
                TunnelAction::Packet(_, packet) => arrived.push(packet.to_vec()),
            });
        }
        arrived
    }

    fn handshake(client: &mut Tunn, gateway: &mut Tunnels) {
        let first = outgoing(client.format_handshake_initiation(&mut [0; 256], true));
        exchange(client, gateway, 0, first);
    }

    fn is_forwarded(client: &mut Tunn, gateway: &mut Tunnels) -> bool {
        let datagram = outgoing(client.encapsulate(&PACKET, &mut [0; 256]));
        exchange(client, gateway, 9, datagram) == [PACKET]
    }

    #[test]
    fn only_main_tunnel_of_registered_client_forwards_packets() {
        let (mut gateway, mut main, mut beacon) = (gateway(true), peer([1; 32]), peer([2; 32]));
        handshake(&mut main, &mut gateway);
        handshake(&mut beacon, &mut gateway);
        assert!(is_forwarded(&mut main, &mut gateway) && !is_forwarded(&mut beacon, &mut gateway));
        for length in 0..200 {
            (1..=4).for_each(|kind| {
                assert!(exchange(&mut main, &mut gateway, 9, Some([vec![kind], vec![0; length]].concat())).is_empty())
            });
        }
        gateway.set(&BTreeMap::new());
        assert!(!is_forwarded(&mut main, &mut gateway));
    }

    #[test]
    fn new_gateway_initiates_handshake_at_the_beacon_address() {
        let (mut gateway, mut main, mut beacon) = (gateway(false), peer([1; 32]), peer([2; 32]));
        handshake(&mut beacon, &mut gateway);
        let tick = |gateway: &mut Tunnels, second| {
            let mut all = Vec::new();
            gateway.tick(Duration::from_secs(second), &mut |out| {
                if let TunnelAction::Send(_, datagram) = out {
                    all.push(datagram.to_vec());
                }
            });
            all
        };
        assert!(gateway.can_reach(&public(CLIENT), STARTUP_GRACE) && tick(&mut gateway, 3).is_empty());
        gateway.set(&[(public(CLIENT), true)].into());
        assert!(tick(&mut gateway, 1).is_empty(), "it may still come by itself");
        let response = outgoing(main.decapsulate(None, &tick(&mut gateway, 3)[0], &mut [0; 256]));
        exchange(&mut main, &mut gateway, 3, response);
        assert!(is_forwarded(&mut main, &mut gateway) && tick(&mut gateway, 20).is_empty());
    }
}
