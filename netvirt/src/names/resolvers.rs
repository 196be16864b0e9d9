//! This host's resolvers: finds them and asks them, so that a silent resolver delays a machine only briefly.
//!
//! When a resolver is late, the next one is asked as well, and the first answer counts. A resolver that was silent is asked
//! last for a few seconds. When all were silent, they get little time, so that a program which looks up many names does not
//! wait long for each.
#![expect(clippy::disallowed_methods, reason = "the host's own resolvers, and its file that names them")]

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use domain::base::Message;
use domain::base::iana::Rcode;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nix::net::if_::if_nametoindex;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout_at};

use super::By;
use super::server::{read_message, write_message};
use crate::limits::{RESOLVE_TIMEOUT, RESOLVERS_MAX};

/// The port of name servers.
pub(super) const PORT: u16 = 53;
/// The file that names this host's resolvers (`resolv.conf(5)`).
const FILE: &str = "/etc/resolv.conf";
/// How long a silent resolver is asked last.
const SILENCE: Duration = Duration::from_secs(5);
/// Time-out while all resolvers are known to be silent: enough for an answer from their cache.
const BRIEF: Duration = Duration::from_millis(400);

/// This host's resolvers, with those that were silent lately.
#[derive(Debug, Default)]
pub(super) struct Resolvers {
    /// Resolvers that did not answer, and since when.
    silent: Mutex<BTreeMap<SocketAddr, Instant>>,
}

impl Resolvers {
    /// Forwards a question to the resolvers; none when no resolver answers.
    pub(super) async fn ask(&self, question: &[u8], by: By) -> Option<Vec<u8>> {
        let (resolvers, patience) = self.in_order(named(&std::fs::read_to_string(FILE).unwrap_or_default()));
        self.ask_all(resolvers, patience, question, by).await
    }

    fn silent(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, Instant>> {
        self.silent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The resolvers in the order in which to ask them, and the time-out for all together.
    fn in_order(&self, mut resolvers: Vec<SocketAddr>) -> (Vec<SocketAddr>, Duration) {
        let mut silent = self.silent();
        silent.retain(|_, since| since.elapsed() < SILENCE);
        resolvers.sort_by_key(|resolver| silent.contains_key(resolver));
        let are_all = resolvers.first().is_some_and(|first| silent.contains_key(first));
        (resolvers, if are_all { BRIEF } else { RESOLVE_TIMEOUT })
    }

    async fn ask_all(
        &self,
        resolvers: Vec<SocketAddr>,
        patience: Duration,
        question: &[u8],
        by: By,
    ) -> Option<Vec<u8>> {
        let (deadline, late) = (Instant::now() + patience, patience / 4);
        let (mut waiting, mut open, mut asked) = (resolvers.into_iter(), BTreeMap::new(), FuturesUnordered::new());
        let mut best = None;
        while Instant::now() < deadline {
            match waiting.next() {
                Some(next) => {
                    open.insert(next, Instant::now());
                    asked.push(async move { (next, ask(next, question, by).await) });
                }
                None if asked.is_empty() => break,
                None => {}
            }
            let until = if waiting.len() == 0 { deadline } else { deadline.min(Instant::now() + late) };
            let Ok(Some((from, answer))) = timeout_at(until, asked.next()).await else { continue };
            open.remove(&from);
            match answer {
                Ok(answer) => {
                    self.silent().remove(&from);
                    if !is_refusal(&answer) {
                        best = Some(answer);
                        break;
                    }
                    best.get_or_insert(answer);
                }
                Err(error) => tracing::debug!(%error, resolver = %from, "a resolver of this host does not answer"),
            }
        }
        for (resolver, since) in open {
            if since.elapsed() >= late {
                // The first time is kept, not renewed: so the resolver soon gets the full time-out again.
                self.silent().entry(resolver).or_insert(since);
            }
        }
        best
    }
}

/// Whether an answer is a refusal, so that another resolver may know better.
fn is_refusal(answer: &[u8]) -> bool {
    let rcode = Message::from_octets(answer).map(|answer| answer.header().rcode());
    rcode.is_ok_and(|rcode| [Rcode::SERVFAIL, Rcode::REFUSED, Rcode::NOTIMP].contains(&rcode))
}

async fn ask(resolver: SocketAddr, question: &[u8], by: By) -> io::Result<Vec<u8>> {
    match by {
        By::Udp => by_datagram(resolver, question).await,
        By::Tcp => {
            let mut stream = TcpStream::connect(resolver).await?;
            let _ = stream.set_nodelay(true);
            write_message(&mut stream, question).await?;
            read_message(&mut stream).await
        }
    }
}

async fn by_datagram(resolver: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = if resolver.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(resolver).await?;
    socket.send(question).await?;
    let mut answer = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut answer).await?;
        let is_it = |asked| Message::from_octets(&answer[..length]).is_ok_and(|answer| answer.is_answer(&asked));
        if Message::from_octets(question).is_ok_and(is_it) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

/// The resolvers that a `resolv.conf(5)` names; this host itself if it names none, as the man page says.
fn named(text: &str) -> Vec<SocketAddr> {
    let named = text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        address(words.next().filter(|word| *word == "nameserver").and(words.next())?)
    });
    let named: Vec<SocketAddr> = named.take(RESOLVERS_MAX).collect();
    if named.is_empty() { vec![(Ipv4Addr::LOCALHOST, PORT).into()] } else { named }
}

/// An address, with an optional interface after a `%`.
fn address(text: &str) -> Option<SocketAddr> {
    let Some((address, zone)) = text.split_once('%') else { return Some(SocketAddr::new(text.parse().ok()?, PORT)) };
    let number = zone.parse::<u32>().or_else(|_| if_nametoindex(zone)).ok()?;
    Some(SocketAddrV6::new(address.parse().ok()?, PORT, 0, number).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A question for the address of `a`.
    const QUESTION: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x01a\0\0\x01\0\x01";
    const PATIENCE: Duration = Duration::from_millis(200);

    async fn socket() -> (UdpSocket, SocketAddr) {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    /// Answers one question with this response code.
    async fn answer(socket: &UdpSocket, code: u8) {
        let mut question = [0; 512];
        let (length, from) = socket.recv_from(&mut question).await.unwrap();
        question[2] |= 0x80;
        question[3] = code;
        socket.send_to(&question[..length], from).await.unwrap();
    }

    #[test]
    fn resolvers_are_read_as_the_system_does() {
        let text = "# mine\n;nameserver 192.0.2.9\nsearch example.com\noptions ndots:2 timeout:1\nnameserver 192.0.2.1\n \
                    nameserver\t2001:db8::1 # two\nnameserver nonsense\nnameserver fe80::1%7\nnameserver 192.0.2.4\n";
        let zoned = SocketAddrV6::new("fe80::1".parse().unwrap(), 53, 0, 7);
        let expected: [SocketAddr; 3] =
            ["192.0.2.1:53".parse().unwrap(), "[2001:db8::1]:53".parse().unwrap(), zoned.into()];
        assert_eq!(named(text), expected);
        assert_eq!(named("search example.com\n"), [SocketAddr::from((Ipv4Addr::LOCALHOST, PORT))]);
        assert_eq!(address("fe80::1%no-such-interface"), None);
    }

    #[tokio::test]
    async fn the_next_one_answers_for_one_that_is_silent_and_comes_first_from_then_on() {
        let (resolvers, (_silent, first), (socket, second)) = (Resolvers::default(), socket().await, socket().await);
        let asked = resolvers.ask_all(vec![first, second], fabric::testing::scaled(10 * PATIENCE), QUESTION, By::Udp);
        let (answer, ()) = tokio::join!(asked, answer(&socket, 0));
        assert_eq!(answer.unwrap().len(), QUESTION.len());
        assert_eq!(resolvers.in_order(vec![first, second]), (vec![second, first], RESOLVE_TIMEOUT));

        assert_eq!(resolvers.ask_all(vec![second], PATIENCE, QUESTION, By::Udp).await, None);
        assert_eq!(resolvers.in_order(vec![first, second]), (vec![first, second], BRIEF));
    }

    #[tokio::test]
    async fn a_refusal_counts_when_no_one_knows_better_and_nobody_is_told_at_once() {
        let (resolvers, (socket, first), (gone, second)) = (Resolvers::default(), socket().await, socket().await);
        drop(gone);
        let long = Duration::from_secs(10);
        let asked = resolvers.ask_all(vec![first, second], long, QUESTION, By::Udp);
        let (answer, ()) = tokio::join!(asked, answer(&socket, 2));
        assert!(is_refusal(&answer.unwrap()));
        assert_eq!(resolvers.ask_all(vec![second], long, QUESTION, By::Udp).await, None);
        assert_eq!(resolvers.in_order(vec![first]), (vec![first], RESOLVE_TIMEOUT));
    }
}
