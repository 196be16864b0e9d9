//! A minimal PostgreSQL client. It runs outside the hosts, so its record of commits survives their power cuts.

use std::io::{self, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

pub(crate) const PORT: u16 = 5432;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Protocol version 3.0, and the user.
const STARTUP: &[u8] = b"\0\x03\0\0user\0postgres\0\0";
const LENGTH_BYTES: usize = 4;
/// A row starts with its number of columns and the length of the first one.
const ROW_HEADER_BYTES: usize = 6;
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Unusable after an error.
pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Connects without a password. `timeout` limits each wait for the server.
    pub(crate) fn open(ip: &str, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&SocketAddr::new(ip.parse().unwrap(), PORT), CONNECT_TIMEOUT)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut connection = Self(BufReader::new(stream));
        connection.request(b"", STARTUP)?;
        Ok(connection)
    }

    /// Runs statements in one transaction, and returns once that has committed. Rows must have a single column.
    pub(crate) fn query(&mut self, statements: &str) -> io::Result<Vec<String>> {
        self.request(b"Q", format!("{statements}\0").as_bytes())
    }

    fn request(&mut self, kind: &[u8], body: &[u8]) -> io::Result<Vec<String>> {
        let length = ((LENGTH_BYTES + body.len()) as u32).to_be_bytes();
        self.0.get_mut().write_all(&[kind, length.as_slice(), body].concat())?;
        let mut rows = Vec::new();
        loop {
            match self.receive()? {
                (b'D', row) => rows.push(String::from_utf8_lossy(&row[ROW_HEADER_BYTES..]).into_owned()),
                (b'E', fields) => return Err(io::Error::other(String::from_utf8_lossy(&fields).replace('\0', " "))),
                (b'Z', _) => return Ok(rows),
                _ => {}
            }
        }
    }

    fn receive(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let (mut kind, mut length) = ([0_u8; 1], [0_u8; LENGTH_BYTES]);
        self.0.read_exact(&mut kind)?;
        self.0.read_exact(&mut length)?;
        let length = u32::from_be_bytes(length) as usize;
        if !(LENGTH_BYTES..=MESSAGE_BYTES_MAX).contains(&length) {
            return Err(io::Error::other(format!("invalid message length {length}")));
        }
        let mut body = vec![0_u8; length - LENGTH_BYTES];
        self.0.read_exact(&mut body)?;
        Ok((kind[0], body))
    }
}
