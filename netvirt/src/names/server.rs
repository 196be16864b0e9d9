//! A name server at a network's gateways. Questions for outside names go to this host's resolvers unchanged.
#![expect(clippy::disallowed_methods, reason = "sockets inside a network's namespace")]

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use fabric::shares::{Share, Shares};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::resolvers::{PORT, Resolvers};
use super::{Answer, By, Names, failure};
use crate::limits::{ACCEPT_PAUSE, QUESTION_BYTES_MAX, QUESTIONS_MAX, QUESTIONS_OF_ONE_MAX, RESOLVE_TIMEOUT};
use crate::netns::Netns;

/// The name server of one network. Dropping it ends it.
#[derive(Debug)]
pub struct Server {
    names: watch::Sender<Arc<Names>>,
    _tasks: JoinSet<()>,
}

struct Shared {
    names: watch::Receiver<Arc<Names>>,
    turn: AtomicUsize,
    resolvers: Resolvers,
}

impl Server {
    /// Listens at these addresses of a network namespace.
    ///
    /// # Errors
    /// When another program listens there, or the namespace has no such address.
    pub fn start(namespace: &Netns, addresses: &[IpAddr]) -> io::Result<Self> {
        let names = watch::Sender::default();
        let resolvers = Resolvers::default();
        let shared = Arc::new(Shared { names: names.subscribe(), turn: AtomicUsize::new(0), resolvers });
        let mut tasks = JoinSet::new();
        for address in addresses {
            let listen = || {
                let (udp, tcp) =
                    (std::net::UdpSocket::bind((*address, PORT))?, std::net::TcpListener::bind((*address, PORT))?);
                udp.set_nonblocking(true)?;
                tcp.set_nonblocking(true)?;
                Ok((UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?))
            };
            let (udp, tcp) = namespace.within(listen)?;
            tasks.spawn(datagrams(udp, shared.clone()));
            tasks.spawn(streams(tcp, shared.clone()));
        }
        Ok(Server { names, _tasks: tasks })
    }

    /// Replaces the names that it knows.
    pub fn set(&self, names: Names) {
        self.names.send_if_modified(|known| {
            let changed = **known != names;
            if changed {
                *known = Arc::new(names);
            }
            changed
        });
    }
}

impl Shared {
    async fn answer(&self, asker: IpAddr, question: &[u8], by: By) -> Option<Vec<u8>> {
        let (names, turn) = (self.names.borrow().clone(), self.turn.fetch_add(1, Ordering::Relaxed));
        match names.answer(asker, question, by, turn)? {
            Answer::Known(answer) => Some(answer),
            // If no resolver answers, the client gets a failure: without any answer it would retry for half a minute.
            Answer::Elsewhere => self.resolvers.ask(question, by).await.or_else(|| failure(question)),
        }
    }
}

/// Limits the questions answered at once, in all and for each machine: one that floods takes nothing from the others.
fn askers() -> Arc<Shares<IpAddr>> {
    Shares::new(QUESTIONS_MAX, QUESTIONS_OF_ONE_MAX)
}

/// Serves datagrams. At the limit of concurrent questions a datagram is dropped: clients ask again.
async fn datagrams(socket: UdpSocket, shared: Arc<Shared>) {
    let (socket, mut questions, askers) = (Arc::new(socket), JoinSet::new(), askers());
    let mut buffer = vec![0; QUESTION_BYTES_MAX];
    loop {
        let (length, from) = tokio::select! {
            biased;
            Some(_) = questions.join_next() => continue,
            came = socket.recv_from(&mut buffer) => match came {
                Ok(came) => came,
                // The socket reports here that an earlier answer was not accepted.
                Err(_) => continue,
            },
        };
        let Some(place) = askers.take(&from.ip()) else { continue };
        let (socket, shared, question) = (socket.clone(), shared.clone(), buffer[..length].to_vec());
        questions.spawn(async move {
            let _place = place;
            if let Some(answer) = shared.answer(from.ip(), &question, By::Udp).await {
                let _ = socket.send_to(&answer, from).await;
            }
        });
    }
}

/// Serves TCP connections. At the limit of concurrent connections a new one is closed.
async fn streams(listener: TcpListener, shared: Arc<Shared>) {
    let (mut clients, askers) = (JoinSet::new(), askers());
    loop {
        tokio::select! {
            biased;
            Some(_) = clients.join_next() => {}
            came = listener.accept() => match came {
                Ok((stream, from)) => {
                    let Some(place) = askers.take(&from.ip()) else { continue };
                    let _ = stream.set_nodelay(true);
                    clients.spawn(stream_of(stream, place, shared.clone()));
                }
                Err(error) => {
                    tracing::debug!(%error, "a name server cannot accept a connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
}

/// Answers the questions of one connection, one after the other.
async fn stream_of(mut stream: TcpStream, place: Share<IpAddr>, shared: Arc<Shared>) {
    let serve = async {
        loop {
            let question = read_message(&mut stream).await?;
            let Some(answer) = shared.answer(*place.whose(), &question, By::Tcp).await else {
                return Ok::<_, io::Error>(());
            };
            write_message(&mut stream, &answer).await?;
        }
    };
    // Either side may close the connection at any time. It has a time-out, since no client has more than a few questions.
    let _over = timeout(RESOLVE_TIMEOUT * 4, serve).await;
}

/// On a TCP connection each message follows its length (RFC 1035, 4.2.2).
pub(super) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(super) async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}
