//! Servers outside both sites. One receives the reports of `writer.pl` and `probe.pl`, and the other is the target of
//! the sinks.
#![expect(clippy::disallowed_methods, reason = "real sockets, threads and clocks")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};

use crate::tenants::words;

pub(super) const PORT: u16 = 7_000;
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// A volume's content: the number of intact records in each journal.
pub(super) type Content = BTreeMap<u64, usize>;

/// The file that one process appends to on one volume.
#[derive(Debug, Clone, Default)]
pub(super) struct Journal {
    pub host: usize,
    pub tenant: String,
    pub volume: String,
    /// For each acknowledged record, the time at which it was on disk.
    pub acked_ms: Vec<u64>,
    /// The content that the process read at `read_ms`.
    pub content: Content,
    pub read_ms: u64,
}

/// The times at which heartbeats arrived from one start of a machine.
#[derive(Debug, Clone)]
pub(super) struct Heartbeats {
    /// The name of the machine, or of its service.
    pub name: String,
    pub first_ms: u64,
    pub last_ms: u64,
}

/// A datagram from one machine to another.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Contact {
    pub receiver: String,
    pub sender: String,
}

impl Contact {
    pub(super) fn new(receiver: &str, sender: &str) -> Self {
        Contact { receiver: receiver.to_owned(), sender: sender.to_owned() }
    }
}

#[derive(Default)]
pub(super) struct Received {
    pub journals: BTreeMap<u64, Journal>,
    /// The paths of the journals with other data after their intact records.
    pub damaged_journals: BTreeSet<String>,
    /// By the random id of the start.
    pub instances: BTreeMap<String, Heartbeats>,
    pub contacts: BTreeSet<Contact>,
    /// The words of all delivered sink messages.
    pub delivered: BTreeSet<String>,
    pub is_sink_down: bool,
}

impl Received {
    fn record(&mut self, host: Option<usize>, report: &str) {
        match words(report)[..] {
            ["heartbeat", name, id] => {
                let at_ms = now_ms();
                let first = Heartbeats { name: name.to_owned(), first_ms: at_ms, last_ms: at_ms };
                self.instances.entry(id.to_owned()).or_insert(first).last_ms = at_ms;
            }
            ["contact", receiver, sender] => _ = self.contacts.insert(Contact::new(receiver, sender)),
            ["damaged", path] => _ = self.damaged_journals.insert(path.to_owned()),
            _ => _ = host.and_then(|host| self.record_write(host, report)),
        }
    }

    /// Records `TENANT VOLUME JOURNAL COUNT TIME JOURNAL:COUNT...`.
    fn record_write(&mut self, host: usize, report: &str) -> Option<()> {
        let mut words = report.split_whitespace();
        let (tenant, volume) = (words.next()?, words.next()?);
        let [id, count, at_ms] = [(); 3].map(|()| words.next()?.parse::<u64>().ok());
        // The clock of a virtual machine may have jumped ahead.
        let at_ms = at_ms?.min(now_ms());
        let journal = self.journals.entry(id?).or_default();
        (journal.tenant, journal.volume) = (tenant.into(), volume.into());
        journal.host = host;
        journal.read_ms = at_ms;
        journal.acked_ms.resize(journal.acked_ms.len().max(count? as usize), at_ms);
        let entries = words.filter_map(|word| word.split_once(':'));
        journal.content = entries.filter_map(|(id, count)| id.parse().ok().zip(count.parse().ok())).collect();
        Some(())
    }
}

/// The index of the host with this address.
fn host_at(address: SocketAddr, first_host: IpAddr) -> Option<usize> {
    let IpAddr::V4(address) = address.ip() else { return None };
    let IpAddr::V4(first_host) = first_host else { return None };
    Some(address.to_bits().checked_sub(first_host.to_bits())? as usize)
}

/// The servers stop when this is dropped.
pub(super) struct Monitor(Arc<Mutex<Received>>);

impl Monitor {
    pub(super) fn start(address: IpAddr, first_host: IpAddr) -> io::Result<Self> {
        let (socket, listener) = (UdpSocket::bind((address, PORT))?, TcpListener::bind((address, PORT))?);
        socket.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
        // The receive timeout also limits `accept`, but only a stream has a method to set it.
        TcpStream::from(std::os::fd::OwnedFd::from(listener.try_clone()?)).set_read_timeout(Some(RECEIVE_TIMEOUT))?;
        let monitor = Monitor(Arc::default());
        let [reports, messages] = [(); 2].map(|()| Arc::downgrade(&monitor.0));
        std::thread::spawn(move || {
            let mut buffer = vec![0; 65_536];
            while let (result, Some(shared)) = (socket.recv_from(&mut buffer), reports.upgrade()) {
                if let Ok((length, sender)) = result {
                    let report = String::from_utf8_lossy(&buffer[..length]);
                    Monitor(shared).received().record(host_at(sender, first_host), &report);
                }
            }
        });
        std::thread::spawn(move || {
            while let (result, Some(shared)) = (listener.accept(), messages.upgrade()) {
                // The sender retries a failed delivery.
                if let Ok((stream, _)) = result {
                    std::thread::spawn(move || Monitor(shared).accept_delivery(&stream));
                }
            }
        });
        Ok(monitor)
    }

    pub(super) fn received(&self) -> MutexGuard<'_, Received> {
        self.0.lock()
    }

    fn accept_delivery(&self, mut stream: &TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(5 * RECEIVE_TIMEOUT))?;
        let mut reader = BufReader::new(stream);
        let head: Vec<String> = reader.by_ref().lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
        let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
        reader.read_exact(&mut body)?;
        let mut received = self.received();
        let status = if received.is_sink_down { "503 Service Unavailable" } else { "200 OK" };
        if !received.is_sink_down {
            let body = String::from_utf8_lossy(&body);
            received.delivered.extend(body.split(|it: char| !it.is_alphanumeric() && it != '-').map(str::to_owned));
        }
        stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{{}}").as_bytes())
    }
}
