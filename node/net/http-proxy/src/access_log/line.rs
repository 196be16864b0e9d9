//! The format of a line. A line consists of printable ASCII, whatever the client sent.
//!
//! Query strings, path parameters and all headers except `User-Agent` are omitted, since they can hold credentials.

use std::io::Write;
use std::net::IpAddr;
use std::time::Duration;

use data_encoding::HEXLOWER;
use hyper::header::{HeaderValue, USER_AGENT};
use hyper::{Request, Version};

/// An upper bound that follows from the limits of the fields.
pub const LINE_BYTES_MAX: usize = 2_048;
const METHOD_BYTES_MAX: usize = 32;
const HOST_BYTES_MAX: usize = 256;
const PATH_BYTES_MAX: usize = 512;
const USER_AGENT_BYTES_MAX: usize = 256;

/// The logged parts of a request.
#[derive(Debug, Clone, Copy)]
pub struct RequestInfo<'a> {
    pub client: IpAddr,
    pub scheme: &'static str,
    pub method: &'a [u8],
    pub host: &'a str,
    /// The path, with or without the query.
    pub target: &'a [u8],
    pub version: Version,
    pub user_agent: &'a [u8],
}

impl<'a> RequestInfo<'a> {
    pub fn of<B>(request: &'a Request<B>, client: IpAddr, scheme: &'static str, host: &'a str) -> Self {
        RequestInfo {
            client,
            scheme,
            method: request.method().as_str().as_bytes(),
            host,
            target: request.uri().path().as_bytes(),
            version: request.version(),
            user_agent: request.headers().get(USER_AGENT).map(HeaderValue::as_bytes).unwrap_or_default(),
        }
    }

    /// Appends `CLIENT METHOD URL VERSION`.
    pub(super) fn push_request(&self, line: &mut Vec<u8>) {
        push_address(line, self.client);
        line.push(b' ');
        push_escaped(line, self.method, METHOD_BYTES_MAX, false);
        line.push(b' ');
        line.extend_from_slice(self.scheme.as_bytes());
        line.extend_from_slice(b"://");
        push_escaped(line, self.host.as_bytes(), HOST_BYTES_MAX, false);
        let path = self.target.split(|byte| matches!(byte, b'?' | b';' | b'#')).next().unwrap_or_default();
        push_escaped(line, path, PATH_BYTES_MAX, false);
        line.extend_from_slice(match self.version {
            Version::HTTP_10 => b" HTTP/1.0",
            Version::HTTP_2 => b" HTTP/2.0",
            _ => b" HTTP/1.1",
        });
    }

    pub(super) fn push_user_agent(&self, line: &mut Vec<u8>) {
        line.extend_from_slice(b" agent=\"");
        push_escaped(line, self.user_agent, USER_AGENT_BYTES_MAX, true);
        line.push(b'"');
    }
}

/// The name of a route, as a word of a line.
pub(super) fn route_label(host: &str, prefix: &str) -> Vec<u8> {
    let mut label = Vec::new();
    push_escaped(&mut label, host.as_bytes(), HOST_BYTES_MAX, false);
    label.extend(prefix.bytes().filter(u8::is_ascii_graphic).take(HOST_BYTES_MAX));
    label
}

/// Appends at most `limit` bytes, and `...` if there is more. `=` is escaped so that a client cannot imitate a field.
fn push_escaped(line: &mut Vec<u8>, text: &[u8], limit: usize, is_quoted: bool) {
    let first = if is_quoted { b' ' } else { b'!' };
    let is_plain = |byte: u8| (first..=b'~').contains(&byte) && !matches!(byte, b'"' | b'\\' | b'=');
    if text.len() <= limit && text.iter().all(|byte| is_plain(*byte)) {
        return line.extend_from_slice(text);
    }
    let end = line.len() + limit;
    for &byte in text {
        match is_plain(byte) {
            true if line.len() < end => line.push(byte),
            false if line.len() + 4 <= end => {
                line.extend_from_slice(b"\\x");
                push_hex(line, &[byte]);
            }
            _ => return line.extend_from_slice(b"..."),
        }
    }
}

pub(super) fn push_hex(line: &mut Vec<u8>, bytes: &[u8]) {
    let start = line.len();
    line.resize(start + 2 * bytes.len(), 0);
    HEXLOWER.encode_mut(bytes, &mut line[start..]);
}

/// Several times faster than `write!`.
pub(super) fn push_number(line: &mut Vec<u8>, mut number: u64) {
    let (mut digits, mut at) = ([0; 20], 20);
    loop {
        at -= 1;
        digits[at] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return line.extend_from_slice(&digits[at..]);
        }
    }
}

/// Appends milliseconds with one decimal.
pub(super) fn push_millis(line: &mut Vec<u8>, duration: Duration) {
    let tenths = duration.as_micros() as u64 / 100;
    push_number(line, tenths / 10);
    line.extend_from_slice(&[b'.', b'0' + (tenths % 10) as u8, b'm', b's']);
}

fn push_address(line: &mut Vec<u8>, address: IpAddr) {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            for octet in address.octets() {
                push_number(line, octet.into());
                line.push(b'.');
            }
            line.pop();
        }
        IpAddr::V6(address) => {
            // Writing to a vector cannot fail.
            let _ = write!(line, "{address}");
        }
    }
}
