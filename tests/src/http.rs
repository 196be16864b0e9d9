//! Raw HTTP requests to an admin socket or a TCP port, including malformed ones.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use fabric::testing::{deadline, scaled};
use serde_json::Value;

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// Header lines.
    pub head: String,
    pub body: String,
}

impl Response {
    /// The body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error} in {self:?}"))
    }

    /// Reads a response until the connection closes. Panics on timeout.
    pub fn read(stream: &mut UnixStream) -> Response {
        Response::try_read(stream).unwrap_or_else(|error| panic!("no response: {error}"))
    }

    fn try_read(stream: &mut UnixStream) -> io::Result<Response> {
        stream.set_read_timeout(Some(deadline()))?;
        let mut bytes = Vec::new();
        // A server that rejects a body may reset the connection after its response.
        let read_result = stream.read_to_end(&mut bytes);
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            return Err(read_result.err().unwrap_or_else(|| io::Error::other(format!("no head in {text:?}"))));
        };
        let status = head.split(' ').nth(1).and_then(|word| word.parse().ok());
        Ok(Response { status: status.unwrap_or_default(), head: head.to_owned(), body: body.to_owned() })
    }
}

/// Opens a connection and sends `head`, the raw request line and headers.
pub fn open(socket: &Path, head: &str) -> UnixStream {
    let mut stream = UnixStream::connect(socket).unwrap_or_else(|error| panic!("{}: {error}", socket.display()));
    stream.write_all(head.as_bytes()).expect("write the request");
    stream
}

/// Sends one request with a JSON body. Each of `headers` has the form `Name: value`.
pub fn request(socket: &Path, method: &str, path: &str, headers: &[&str], body: &str) -> Response {
    try_request(socket, method, path, headers, body).unwrap_or_else(|error| panic!("{}: {error}", socket.display()))
}

/// Like [`request`], but returns an error instead of panicking, for a daemon that may be about to exit.
pub fn try_request(socket: &Path, method: &str, path: &str, headers: &[&str], body: &str) -> io::Result<Response> {
    let lines: String = headers.iter().map(|line| format!("{line}\r\n")).collect();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n{lines}\r\n{body}",
        body.len()
    );
    let mut stream = UnixStream::connect(socket)?;
    stream.write_all(request.as_bytes())?;
    Response::try_read(&mut stream)
}

/// The body of a `GET`, if its status is 200.
pub fn get(socket: &Path, path: &str) -> Option<String> {
    let mut stream = UnixStream::connect(socket).ok()?;
    stream.set_read_timeout(Some(deadline())).ok()?;
    let head = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    let (head, body) = text.split_once("\r\n\r\n")?;
    head.starts_with("HTTP/1.1 200 ").then(|| body.to_owned())
}

/// Sends `request` over TCP and reads until the connection closes. Both timeouts are in seconds, and are [`scaled`].
pub fn exchange(address: SocketAddr, request: &[u8], connect_secs: u64, read_secs: u64) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, scaled(Duration::from_secs(connect_secs)))?;
    stream.set_read_timeout(Some(scaled(Duration::from_secs(read_secs))))?;
    stream.write_all(request)?;
    io::read_to_string(stream)
}
