//! `smartnode counter-server`: an HTTP server that counts its requests in a file.
//!
//! Benchmarks run this hidden command, and so does the demo on a host without Perl ([`crate::counter`]). The
//! count is synced to disk before the response is sent, so no value is ever returned twice. `/metrics` returns it as
//! the metric `requests`.
#![expect(clippy::disallowed_methods, reason = "runs as a workload inside a machine")]

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;

/// Maximum number of concurrent clients.
const CLIENTS_MAX: usize = 16;
/// Timeout for reading a request. A node that forwards a connection may pause before it sends the first byte.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_BYTES_MAX: usize = 4096;
/// The count is zero-padded to this width, so that each write fully overwrites the previous value.
const DIGITS: usize = 20;

/// Serves until the process is killed.
pub fn serve(port: u16, file: &Path) -> io::Result<()> {
    let counter = Arc::new(Mutex::new(open_count_file(file)?));
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?;
    let (exit_tx, exit_rx) = mpsc::channel();
    for _ in 0..CLIENTS_MAX {
        let (listener, counter, exit_tx) = (listener.try_clone()?, counter.clone(), exit_tx.clone());
        std::thread::Builder::new().spawn(move || exit_tx.send(accept_loop(&listener, &counter)))?;
    }
    exit_rx.recv().map_err(io::Error::other)?
}

fn accept_loop(listener: &TcpListener, counter: &Mutex<(File, u64)>) -> io::Result<()> {
    let host = nix::unistd::gethostname()?.to_string_lossy().into_owned();
    for stream in listener.incoming() {
        // Client errors are ignored, but a disk error stops the server.
        let Ok(mut stream) = stream else { continue };
        let Ok(is_metrics) = read_request(&mut stream) else { continue };
        let count = increment(counter)?;
        let text = if is_metrics { format!("requests {count}\n") } else { format!("{count} {host}\n") };
        let _ = respond(&mut stream, &text);
    }
    Ok(())
}

/// Increments the counter and syncs it to disk.
fn increment(counter: &Mutex<(File, u64)>) -> io::Result<u64> {
    let (file, count) = &mut *counter.lock();
    *count += 1;
    file.write_all_at(format!("{count:0DIGITS$}").as_bytes(), 0)?;
    file.sync_data()?;
    Ok(*count)
}

fn open_count_file(path: &Path) -> io::Result<(File, u64)> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
    let mut text = String::new();
    (&file).take(DIGITS as u64).read_to_string(&mut text)?;
    let count = match text.as_str() {
        "" => 0,
        text => text.parse().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?,
    };
    Ok((file, count))
}

/// Reads the request line and headers. Returns true for `GET /metrics`.
fn read_request(stream: &mut TcpStream) -> io::Result<bool> {
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    let (mut head, mut buffer) = (Vec::new(), [0; 512]);
    while !head.windows(4).any(|end| end == b"\r\n\r\n") {
        let count = stream.read(&mut buffer)?;
        if count == 0 || head.len() + count > HEADER_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        head.extend_from_slice(&buffer[..count]);
    }
    if !head.starts_with(b"GET ") {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(head.starts_with(b"GET /metrics "))
}

fn respond(stream: &mut TcpStream, body: &str) -> io::Result<()> {
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nConnection: close\r\nContent-Length: ";
    stream.write_all(format!("{head}{}\r\n\r\n{body}", body.len()).as_bytes())
}
