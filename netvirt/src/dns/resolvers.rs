//! Queries the host's resolvers so that an unresponsive one causes only a short delay.
//!
//! If a resolver is slow, the next one is queried in parallel and the first response wins. A resolver that timed out is
//! tried last for a few seconds. If all have timed out, a short timeout is used so that a client doing many lookups
//! does not wait long for each.
#![expect(clippy::disallowed_methods, reason = "reads resolv.conf and queries the host's resolvers")]

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use domain::base::Message;
use domain::base::iana::Rcode;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nix::net::if_::if_nametoindex;
use parking_lot::Mutex;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout_at};

use super::DnsTransport;
use super::server::{read_message, write_message};
use super::sockets::PORT;
use crate::limits::{RESOLVE_TIMEOUT, RESOLVERS_MAX};

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// How long an unresponsive resolver is tried last.
const DEMOTION_PERIOD: Duration = Duration::from_secs(5);
/// The timeout used while all resolvers are marked unresponsive. Long enough for a resolver to answer from its cache.
const SHORT_TIMEOUT: Duration = Duration::from_millis(400);

/// Client for the host's resolvers.
#[derive(Debug, Default)]
pub(super) struct Resolvers {
    /// Resolvers that timed out, and since when.
    unresponsive: Mutex<BTreeMap<SocketAddr, Instant>>,
}

impl Resolvers {
    /// Forwards a query. Returns `None` if no resolver responds.
    pub(super) async fn query(&self, question: &[u8], transport: DnsTransport) -> Option<Vec<u8>> {
        let (resolvers, time_limit) =
            self.order_and_timeout(parse_nameservers(&std::fs::read_to_string(RESOLV_CONF).unwrap_or_default()));
        self.query_all(resolvers, time_limit, question, transport).await
    }

    /// Returns the resolvers in query order, and the overall timeout.
    fn order_and_timeout(&self, mut resolvers: Vec<SocketAddr>) -> (Vec<SocketAddr>, Duration) {
        let mut unresponsive = self.unresponsive.lock();
        unresponsive.retain(|_, since| since.elapsed() < DEMOTION_PERIOD);
        resolvers.sort_by_key(|resolver| unresponsive.contains_key(resolver));
        let all_unresponsive = resolvers.first().is_some_and(|first| unresponsive.contains_key(first));
        (resolvers, if all_unresponsive { SHORT_TIMEOUT } else { RESOLVE_TIMEOUT })
    }

    async fn query_all(
        &self,
        resolvers: Vec<SocketAddr>,
        time_limit: Duration,
        question: &[u8],
        transport: DnsTransport,
    ) -> Option<Vec<u8>> {
        let (deadline, stagger) = (Instant::now() + time_limit, time_limit / 4);
        let (mut remaining, mut started, mut pending) =
            (resolvers.into_iter(), BTreeMap::new(), FuturesUnordered::new());
        let mut best = None;
        while Instant::now() < deadline {
            match remaining.next() {
                Some(next) => {
                    started.insert(next, Instant::now());
                    pending.push(async move { (next, query_one(next, question, transport).await) });
                }
                None if pending.is_empty() => break,
                None => {}
            }
            let until = if remaining.len() == 0 { deadline } else { deadline.min(Instant::now() + stagger) };
            let Ok(Some((from, answer))) = timeout_at(until, pending.next()).await else { continue };
            started.remove(&from);
            match answer {
                Ok(answer) => {
                    self.unresponsive.lock().remove(&from);
                    if !is_resolver_failure(&answer) {
                        best = Some(answer);
                        break;
                    }
                    best.get_or_insert(answer);
                }
                Err(error) => tracing::debug!(%error, resolver = %from, "failed to query a host DNS resolver"),
            }
        }
        for (resolver, since) in started {
            if since.elapsed() >= stagger {
                // Do not refresh an existing timestamp, so that the demotion expires and the resolver gets the full
                // timeout again.
                self.unresponsive.lock().entry(resolver).or_insert(since);
            }
        }
        best
    }
}

/// Whether the response is a failure that another resolver might not return.
fn is_resolver_failure(answer: &[u8]) -> bool {
    let rcode = Message::from_octets(answer).map(|answer| answer.header().rcode());
    rcode.is_ok_and(|rcode| [Rcode::SERVFAIL, Rcode::REFUSED, Rcode::NOTIMP].contains(&rcode))
}

async fn query_one(resolver: SocketAddr, question: &[u8], transport: DnsTransport) -> io::Result<Vec<u8>> {
    match transport {
        DnsTransport::Udp => query_udp(resolver, question).await,
        DnsTransport::Tcp => {
            let mut stream = TcpStream::connect(resolver).await?;
            let _ = stream.set_nodelay(true);
            write_message(&mut stream, question).await?;
            read_message(&mut stream).await
        }
    }
}

async fn query_udp(resolver: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = if resolver.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(resolver).await?;
    socket.send(question).await?;
    // The buffer is not zeroed, so that waiting queries touch little memory.
    let mut answer = Vec::<u8>::with_capacity(usize::from(u16::MAX));
    loop {
        answer.clear();
        let length = socket.recv_buf(&mut answer).await?;
        let is_match = |query| Message::from_octets(&answer[..length]).is_ok_and(|answer| answer.is_answer(&query));
        if Message::from_octets(question).is_ok_and(is_match) {
            answer.shrink_to_fit();
            return Ok(answer);
        }
    }
}

/// Parses the name servers in `resolv.conf(5)`, defaulting to localhost as the man page specifies.
fn parse_nameservers(text: &str) -> Vec<SocketAddr> {
    let servers = text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        parse_address(words.next().filter(|word| *word == "nameserver").and(words.next())?)
    });
    let servers: Vec<SocketAddr> = servers.take(RESOLVERS_MAX).collect();
    if servers.is_empty() { vec![(Ipv4Addr::LOCALHOST, PORT).into()] } else { servers }
}

/// An address, with an optional interface after a `%`.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let Some((address, zone)) = text.split_once('%') else { return Some(SocketAddr::new(text.parse().ok()?, PORT)) };
    let number = zone.parse::<u32>().or_else(|_| if_nametoindex(zone)).ok()?;
    Some(SocketAddrV6::new(address.parse().ok()?, PORT, 0, number).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An A query for the name `a`.
    const QUESTION: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x01a\0\0\x01\0\x01";
    const TEST_TIMEOUT: Duration = Duration::from_millis(200);

    async fn socket() -> (UdpSocket, SocketAddr) {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    /// Responds to one query with this response code.
    async fn respond(socket: &UdpSocket, code: u8) {
        let mut question = [0; 512];
        let (length, from) = socket.recv_from(&mut question).await.unwrap();
        question[2] |= 0x80;
        question[3] = code;
        socket.send_to(&question[..length], from).await.unwrap();
    }

    #[test]
    fn parses_resolv_conf_like_the_system() {
        let text = "# mine\n;nameserver 192.0.2.9\nsearch example.com\noptions ndots:2 timeout:1\nnameserver 192.0.2.1\n \
                    nameserver\t2001:db8::1 # two\nnameserver nonsense\nnameserver fe80::1%7\nnameserver 192.0.2.4\n";
        let zoned = SocketAddrV6::new("fe80::1".parse().unwrap(), 53, 0, 7);
        let expected: [SocketAddr; 3] =
            ["192.0.2.1:53".parse().unwrap(), "[2001:db8::1]:53".parse().unwrap(), zoned.into()];
        assert_eq!(parse_nameservers(text), expected);
        assert_eq!(parse_nameservers("search example.com\n"), [SocketAddr::from((Ipv4Addr::LOCALHOST, PORT))]);
        assert_eq!(parse_address("fe80::1%no-such-interface"), None);
    }

    #[tokio::test]
    async fn unresponsive_resolver_is_bypassed_and_demoted() {
        let (resolvers, (_silent, first), (socket, second)) = (Resolvers::default(), socket().await, socket().await);
        let pending = resolvers.query_all(
            vec![first, second],
            fabric::testing::scaled(10 * TEST_TIMEOUT),
            QUESTION,
            DnsTransport::Udp,
        );
        let (answer, ()) = tokio::join!(pending, respond(&socket, 0));
        assert_eq!(answer.unwrap().len(), QUESTION.len());
        assert_eq!(resolvers.order_and_timeout(vec![first, second]), (vec![second, first], RESOLVE_TIMEOUT));

        assert_eq!(resolvers.query_all(vec![second], TEST_TIMEOUT, QUESTION, DnsTransport::Udp).await, None);
        assert_eq!(resolvers.order_and_timeout(vec![first, second]), (vec![first, second], SHORT_TIMEOUT));
    }

    #[tokio::test]
    async fn refusal_is_the_fallback_and_closed_port_fails_fast() {
        let (resolvers, (socket, first), (gone, second)) = (Resolvers::default(), socket().await, socket().await);
        drop(gone);
        let long = Duration::from_secs(10);
        let pending = resolvers.query_all(vec![first, second], long, QUESTION, DnsTransport::Udp);
        let (answer, ()) = tokio::join!(pending, respond(&socket, 2));
        assert!(is_resolver_failure(&answer.unwrap()));
        assert_eq!(resolvers.query_all(vec![second], long, QUESTION, DnsTransport::Udp).await, None);
        assert_eq!(resolvers.order_and_timeout(vec![first]), (vec![first], RESOLVE_TIMEOUT));
    }
}
