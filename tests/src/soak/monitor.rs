//! Servers outside both sites. One receives the reports of `writer.pl`, and the other is the target of the sinks.
#![expect(clippy::disallowed_methods, reason = "real sockets, threads and clocks")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};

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

#[derive(Default)]
pub(super) struct Received {
    pub journals: BTreeMap<u64, Journal>,
    /// The words of all delivered sink messages.
    pub delivered: BTreeSet<String>,
    pub is_sink_down: bool,
}

impl Received {
    /// Records `TENANT VOLUME JOURNAL COUNT TIME JOURNAL:COUNT...`.
    fn record(&mut self, sender: SocketAddr, report: &str) -> Option<()> {
        let (IpAddr::V4(sender), mut words) = (sender.ip(), report.split_whitespace()) else { return None };
        let (tenant, volume) = (words.next()?, words.next()?);
        let [id, count, at_ms] = [(); 3].map(|()| words.next()?.parse::<u64>().ok());
        let journal = self.journals.entry(id?).or_default();
        (journal.tenant, journal.volume) = (tenant.into(), volume.into());
        (journal.host, journal.read_ms) = (usize::from(sender.octets()[3]) - 1, at_ms?);
        journal.acked_ms.resize(journal.acked_ms.len().max(count? as usize), at_ms?);
        let entries = words.filter_map(|word| word.split_once(':'));
        journal.content = entries.filter_map(|(id, count)| id.parse().ok().zip(count.parse().ok())).collect();
        Some(())
    }
}

/// The servers stop when this is dropped.
pub(super) struct Monitor(Arc<Mutex<Received>>);

impl Monitor {
    pub(super) fn start(address: IpAddr) -> io::Result<Self> {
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
                    Monitor(shared).received().record(sender, &String::from_utf8_lossy(&buffer[..length]));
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
