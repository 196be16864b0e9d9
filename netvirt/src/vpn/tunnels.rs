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
const COOKIES_FROM: u64 = 100;
/// Handshakes a second that are read: of one address, and of all. Each costs about 0.2 ms.
const HANDSHAKES_OF_ADDRESS_MAX: u32 = 50;
const HANDSHAKES_MAX: u32 = 500;
const COOKIE_BYTES: usize = 64;
/// A client sends something every 25 s. After this time it counts as silent.
const SILENT: Duration = Duration::from_secs(35);
/// A client that starts gets this long to reach a gateway by itself.
const STARTS: Duration = Duration::from_secs(2);
/// Pause between two calls of a client.
const CALL_AGAIN: Duration = Duration::from_secs(5);

/// What a caller has to do.
#[derive(Debug)]
pub enum Out<'a> {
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
    at: Option<SocketAddr>,
    /// When the client last sent something that cannot be a replay, and when it last began a handshake.
    heard: Option<Duration>,
    shook: Option<Duration>,
}

struct Client {
    /// Twice this number is the index of its main tunnel, and the next one that of its beacon.
    number: u32,
    tunnels: [Tunnel; 2],
    is_carried: bool,
    called: Option<Duration>,
}

impl Client {
    fn hears(&self, which: usize, now: Duration, within: Duration) -> bool {
        self.tunnels[which].heard.is_some_and(|at| now.saturating_sub(at) < within)
    }

    /// Whether this gateway has to speak first: the client is there, and sends its packets elsewhere.
    fn is_due(&self, now: Duration) -> bool {
        let (heard, shook) = (self.tunnels[MAIN].heard, self.tunnels[BEACON].shook);
        let is_quiet = heard < shook || !self.hears(MAIN, now, SILENT);
        let is_past = |at: Option<Duration>, pause| at.is_none_or(|at| now.saturating_sub(at) >= pause);
        self.is_carried
            && is_quiet
            && self.hears(BEACON, now, SILENT)
            && is_past(shook, STARTS)
            && is_past(self.called, CALL_AGAIN)
    }
}

/// The tunnels of a gateway.
pub struct Tunnels {
    own: [Identity; 2],
    clients: BTreeMap<Key, Client>,
    numbers: BTreeMap<u32, Key>,
    next: u32,
    /// The present second, the handshakes in it, and those of each address.
    handshakes: (u64, u32, BTreeMap<IpAddr, u32>),
    buffer: Vec<u8>,
}

fn tunnel(own: &[Identity; 2], key: Key, number: u32, which: usize) -> Tunnel {
    // With a limiter of its own, a tunnel would refuse the cookies that the gateway gives out.
    let Identity { private, limiter, .. } = &own[which];
    let protocol = Tunn::new(private.clone(), key.into(), None, None, 2 * number + which as u32, Some(limiter.clone()));
    Tunnel { protocol, at: None, heard: None, shook: None }
}

impl Tunnels {
    /// A gateway without clients, from the private key of all gateways and its own.
    pub fn new(main: Key, beacon: Key) -> Self {
        let own = [main, beacon].map(|key| {
            let private = StaticSecret::from(key);
            let public = PublicKey::from(&private);
            Identity { private, public, limiter: Arc::new(RateLimiter::new(&public, COOKIES_FROM)) }
        });
        let (clients, numbers, handshakes) = Default::default();
        Tunnels { own, clients, numbers, next: 0, handshakes, buffer: vec![0; PACKET_BYTES_MAX + 256] }
    }

    /// Sets the clients, each with whether this gateway carries its packets.
    pub fn set(&mut self, wanted: &BTreeMap<Key, bool>) {
        self.clients.retain(|key, _| wanted.contains_key(key));
        self.numbers.retain(|_, key| wanted.contains_key(key));
        for (key, is_carried) in wanted {
            let client = self.clients.entry(*key).or_insert_with(|| {
                // An index has 24 bits.
                while self.numbers.contains_key(&self.next) {
                    self.next = (self.next + 1) % (1 << 23);
                }
                self.numbers.insert(self.next, *key);
                let tunnels = [MAIN, BEACON].map(|which| tunnel(&self.own, *key, self.next, which));
                Client { number: self.next, tunnels, is_carried: false, called: None }
            });
            if client.is_carried && !is_carried {
                // A datagram of the old session would draw the client back here.
                client.tunnels[MAIN] = tunnel(&self.own, *key, client.number, MAIN);
            }
            client.is_carried = *is_carried;
        }
    }

    /// Whether a client has sent to the main key here a moment ago.
    pub fn has_come(&self, key: &Key, now: Duration) -> bool {
        self.clients.get(key).is_some_and(|client| client.hears(MAIN, now, STARTS))
    }

    /// Whether this gateway could call a client.
    pub fn reaches(&self, key: &Key, now: Duration) -> bool {
        self.clients.get(key).is_some_and(|client| client.hears(BEACON, now, SILENT))
    }

    fn may_shake(&mut self, now: Duration, from: IpAddr) -> bool {
        if self.handshakes.0 != now.as_secs() {
            self.handshakes = (now.as_secs(), 0, BTreeMap::new());
        }
        let (_, all, each) = &mut self.handshakes;
        let may = *all < HANDSHAKES_MAX && each.get(&from).is_none_or(|count| *count < HANDSHAKES_OF_ADDRESS_MAX);
        if may {
            *all += 1;
            *each.entry(from).or_default() += 1;
        }
        may
    }

    /// The client that begins a handshake, and the key for which it asks.
    fn caller(
        &mut self,
        now: Duration,
        from: SocketAddr,
        datagram: &[u8],
        out: &mut dyn FnMut(Out<'_>),
    ) -> Option<(Key, usize)> {
        for which in [MAIN, BEACON] {
            match self.own[which].limiter.verify_packet(Some(from.ip()), datagram, &mut [0; COOKIE_BYTES]) {
                Ok(Packet::HandshakeInit(first)) if self.may_shake(now, from.ip()) => {
                    let Identity { private, public, .. } = &self.own[which];
                    return Some((parse_handshake_anon(private, public, &first).ok()?.peer_static_public, which));
                }
                Err(TunnResult::WriteToNetwork(cookie)) => out(Out::Send(from, cookie)),
                _ => {}
            }
        }
        None
    }

    /// Takes a datagram from anybody.
    pub fn receive(&mut self, now: Duration, from: SocketAddr, datagram: &[u8], out: &mut dyn FnMut(Out<'_>)) {
        let Ok(packet) = Tunn::parse_incoming_packet(datagram) else { return };
        let by_index = |index: u32| Some((*self.numbers.get(&(index >> 9))?, (index >> 8) as usize & 1));
        let (found, is_fresh) = match &packet {
            Packet::PacketData(_) if datagram.len() > PACKET_BYTES_MAX => return,
            Packet::PacketData(data) => (by_index(data.receiver_idx), true),
            Packet::HandshakeResponse(answer) => (by_index(answer.receiver_idx), true),
            Packet::PacketCookieReply(cookie) => (by_index(cookie.receiver_idx), false),
            Packet::HandshakeInit(_) => (self.caller(now, from, datagram, out), false),
        };
        let Some((key, which)) = found else { return };
        let Some(client) = self.clients.get_mut(&key) else { return };
        let tunnel = &mut client.tunnels[which];
        match tunnel.protocol.decapsulate(Some(from.ip()), datagram, &mut self.buffer) {
            TunnResult::Err(_) => return,
            TunnResult::WriteToNetwork(cookie) if cookie.len() == COOKIE_BYTES => return out(Out::Send(from, cookie)),
            TunnResult::WriteToNetwork(answer) => out(Out::Send(from, answer)),
            TunnResult::WriteToTunnelV4(packet, _) | TunnResult::WriteToTunnelV6(packet, _) if which == MAIN => {
                out(Out::Packet(key, packet));
            }
            _ => {}
        }
        if matches!(packet, Packet::HandshakeInit(_)) {
            tunnel.shook = Some(now);
        }
        if is_fresh {
            (tunnel.at, tunnel.heard) = (Some(from), Some(now));
        }
    }

    /// Sends a packet to a client. Without a session it is dropped, as on a link that is down.
    pub fn send(&mut self, key: &Key, packet: &[u8], out: &mut dyn FnMut(Out<'_>)) {
        let Some(Client { tunnels: [main, _], is_carried: true, .. }) = self.clients.get_mut(key) else { return };
        if let Some(at) = main.at
            && packet.len() <= PACKET_BYTES_MAX
            && main.protocol.time_since_last_handshake().is_some()
            && let TunnResult::WriteToNetwork(datagram) = main.protocol.encapsulate(packet, &mut self.buffer)
        {
            out(Out::Send(at, datagram));
        }
    }

    /// Runs the timers, and calls clients that are due. Needed a few times a second.
    pub fn tick(&mut self, now: Duration, out: &mut dyn FnMut(Out<'_>)) {
        self.own.iter().for_each(|own| own.limiter.reset_count());
        for client in self.clients.values_mut() {
            for (tunnel, speaks) in client.tunnels.iter_mut().zip([client.is_carried, true]) {
                if let TunnResult::WriteToNetwork(datagram) = tunnel.protocol.update_timers(&mut self.buffer) {
                    tunnel.at.filter(|_| speaks).into_iter().for_each(|at| out(Out::Send(at, datagram)));
                }
            }
            if client.is_due(now)
                && let [main, Tunnel { at: Some(at), .. }] = &mut client.tunnels
                && let TunnResult::WriteToNetwork(first) =
                    main.protocol.format_handshake_initiation(&mut self.buffer, true)
            {
                client.called = Some(now);
                out(Out::Send(*at, first));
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

    fn peer(of: Key) -> Tunn {
        Tunn::new(CLIENT.into(), public(of).into(), None, None, 7, None)
    }

    fn gateway(is_carried: bool) -> Tunnels {
        let mut gateway = Tunnels::new([1; 32], [2; 32]);
        gateway.set(&[(public(CLIENT), is_carried)].into());
        gateway
    }

    fn sent(result: TunnResult<'_>) -> Option<Vec<u8>> {
        if let TunnResult::WriteToNetwork(datagram) = result { Some(datagram.to_vec()) } else { None }
    }

    /// Carries a datagram of the client and all answers back and forth. Returns the packets that have arrived.
    fn talk(client: &mut Tunn, gateway: &mut Tunnels, second: u64, mut next: Option<Vec<u8>>) -> Vec<Vec<u8>> {
        let mut arrived = Vec::new();
        while let Some(datagram) = next.take() {
            gateway.receive(Duration::from_secs(second), ([192, 0, 2, 1], 5).into(), &datagram, &mut |out| match out {
                Out::Send(_, answer) => next = sent(client.decapsulate(None, answer, &mut [0; 256])),
                Out::Packet(_, packet) => arrived.push(packet.to_vec()),
            });
        }
        arrived
    }

    fn shake(client: &mut Tunn, gateway: &mut Tunnels) {
        let first = sent(client.format_handshake_initiation(&mut [0; 256], true));
        talk(client, gateway, 0, first);
    }

    fn passes(client: &mut Tunn, gateway: &mut Tunnels) -> bool {
        let datagram = sent(client.encapsulate(&PACKET, &mut [0; 256]));
        talk(client, gateway, 9, datagram) == [PACKET]
    }

    #[test]
    fn packets_pass_by_the_main_key_alone_and_only_while_the_client_is_known() {
        let (mut gateway, mut main, mut beacon) = (gateway(true), peer([1; 32]), peer([2; 32]));
        shake(&mut main, &mut gateway);
        shake(&mut beacon, &mut gateway);
        assert!(passes(&mut main, &mut gateway) && !passes(&mut beacon, &mut gateway));
        for length in 0..200 {
            (1..=4).for_each(|kind| {
                assert!(talk(&mut main, &mut gateway, 9, Some([vec![kind], vec![0; length]].concat())).is_empty())
            });
        }
        gateway.set(&BTreeMap::new());
        assert!(!passes(&mut main, &mut gateway));
    }

    #[test]
    fn a_gateway_that_takes_a_client_over_calls_it_where_its_beacon_is() {
        let (mut gateway, mut main, mut beacon) = (gateway(false), peer([1; 32]), peer([2; 32]));
        shake(&mut beacon, &mut gateway);
        let calls = |gateway: &mut Tunnels, second| {
            let mut all = Vec::new();
            gateway.tick(Duration::from_secs(second), &mut |out| {
                if let Out::Send(_, datagram) = out {
                    all.push(datagram.to_vec());
                }
            });
            all
        };
        assert!(gateway.reaches(&public(CLIENT), STARTS) && calls(&mut gateway, 3).is_empty());
        gateway.set(&[(public(CLIENT), true)].into());
        assert!(calls(&mut gateway, 1).is_empty(), "it may still come by itself");
        let answer = sent(main.decapsulate(None, &calls(&mut gateway, 3)[0], &mut [0; 256]));
        talk(&mut main, &mut gateway, 3, answer);
        assert!(passes(&mut main, &mut gateway) && calls(&mut gateway, 20).is_empty());
    }
}
