//! Parses and rewrites message heads for the direct path. Pure.
//!
//! Only heads with a single possible meaning are accepted. All others are declined, never rejected, so hyper alone
//! decides what is invalid. The output is built from the parsed fields and not copied from the input, so the receiver
//! cannot see other line boundaries than the parser did.

use std::mem::MaybeUninit;
use std::net::IpAddr;
use std::ops::Range;

use httparse::{Header, ParserConfig, Status};
use hyper::header::{HOST, HeaderMap};

use super::framing::Framing;
use crate::headers::{self, Origin};
use crate::limits::{DIRECT_BYTES_MAX, DIRECT_HEADERS_MAX};
use crate::table::normalize_host;

/// Why the direct path cannot forward a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Declined {
    Incomplete,
    /// The message is left to hyper.
    Unusual,
}

/// Values derived from the `Host` header, which rarely changes within a connection.
pub(super) struct Forwarding {
    client: IpAddr,
    pub scheme: &'static str,
    authority: String,
    /// The routing table's key.
    pub host: String,
    /// The encoded forwarding headers.
    lines: Vec<u8>,
}

impl Forwarding {
    pub(super) fn new(client: IpAddr, scheme: &'static str) -> Self {
        Forwarding { client, scheme, authority: String::new(), host: String::new(), lines: Vec::new() }
    }

    #[cold]
    fn set_authority(&mut self, authority: &[u8]) -> Option<()> {
        let authority = str::from_utf8(authority).ok().filter(|authority| headers::is_valid_authority(authority))?;
        (self.authority, self.host) = (authority.to_owned(), normalize_host(authority));
        let mut added = HeaderMap::new();
        headers::rewrite_request(&mut added, Origin { client: self.client, scheme: self.scheme, authority });
        self.lines.clear();
        for (name, value) in added.iter().filter(|(name, _)| **name != HOST) {
            push_header(&mut self.lines, &Header { name: name.as_str(), value: value.as_bytes() });
        }
        Some(())
    }
}

#[derive(Debug)]
pub(super) struct RequestHead {
    /// Size of the received request, including its body.
    pub bytes: usize,
    /// Position of the path, without the query, in the rewritten request.
    pub path: Range<usize>,
    /// Position of the first `User-Agent` value in the rewritten request.
    pub user_agent: Range<usize>,
    /// Such a request must not reach an app unchanged.
    pub has_edge_header: bool,
    pub is_head: bool,
    pub can_retry: bool,
    /// The client does not reuse the connection.
    pub closes: bool,
}

#[derive(Debug)]
pub(super) struct ResponseHead {
    /// Size of the received head.
    pub bytes: usize,
    pub status: u16,
    pub framing: Framing,
    pub has_date: bool,
    /// The machine does not reuse the connection.
    pub closes: bool,
}

/// Header names, by their meaning to a proxy.
#[derive(Clone, Copy)]
enum Field {
    Authorization,
    Connection,
    ContentLength,
    Cookie,
    Date,
    Host,
    TransferEncoding,
    UserAgent,
    /// Removed without further effect.
    HopByHop,
    /// Requests a protocol feature that only hyper implements.
    Extension,
    Other,
}

fn classify(name: &str) -> Field {
    let is = |known: &str| name.eq_ignore_ascii_case(known);
    match name.len() {
        2 if is("te") => Field::Extension,
        4 if is("host") => Field::Host,
        4 if is("date") => Field::Date,
        6 if is("cookie") => Field::Cookie,
        6 if is("expect") => Field::Extension,
        7 if is("upgrade") || is("trailer") => Field::Extension,
        10 if is("connection") => Field::Connection,
        10 if is("keep-alive") => Field::HopByHop,
        10 if is("user-agent") => Field::UserAgent,
        13 if is("authorization") => Field::Authorization,
        14 if is("http2-settings") => Field::HopByHop,
        14 if is("content-length") => Field::ContentLength,
        16 if is("proxy-connection") => Field::HopByHop,
        17 if is("transfer-encoding") => Field::TransferEncoding,
        18 if is("proxy-authenticate") => Field::HopByHop,
        19 if is("proxy-authorization") => Field::HopByHop,
        _ => Field::Other,
    }
}

/// Replaces `output` with the request for the machine. A body must already be complete in `input`.
pub(super) fn rewrite_request(
    input: &[u8],
    forwarding: &mut Forwarding,
    output: &mut Vec<u8>,
) -> Result<RequestHead, Declined> {
    let mut fields = [MaybeUninit::uninit(); DIRECT_HEADERS_MAX];
    let mut request = httparse::Request::new(&mut []);
    let head_bytes = head_size(request.parse_with_uninit_headers(input, &mut fields), input)?;
    let (Some(method), Some(target), Some(1)) = (request.method, request.path, request.version) else {
        return Err(Declined::Unusual);
    };
    let is_idempotent = matches!(method, "GET" | "HEAD" | "PUT" | "DELETE" | "OPTIONS");
    require((is_idempotent || matches!(method, "POST" | "PATCH")) && is_plain_target(target))?;
    output.clear();
    push(output, &[method.as_bytes(), b" ", target.as_bytes(), b" HTTP/1.1\r\n"]);
    let (mut authority, mut length, mut cookie, mut user_agent, mut closes) = (None, None, None, None, false);
    let mut has_edge_header = false;
    for header in &*request.headers {
        match classify(header.name) {
            Field::Authorization => require(!headers::is_connection_login(header.value))?,
            Field::UserAgent => {
                let start = output.len() + "user-agent: ".len();
                user_agent.get_or_insert(start..start + header.value.len());
            }
            Field::Host => require(authority.replace(header.value).is_none())?,
            Field::ContentLength => require(length.replace(parse_length(header.value)?).is_none())?,
            Field::Cookie => require(cookie.replace(header.value).is_none())?,
            Field::TransferEncoding | Field::Extension => return Err(Declined::Unusual),
            Field::Connection => {
                closes |= is_close(header.value)?;
                continue;
            }
            Field::HopByHop => continue,
            Field::Other if headers::is_proxy_header(header.name) => continue,
            Field::Other => has_edge_header |= smartnode_http_escape::edge_headers::contains(header.name),
            Field::Date => {}
        }
        push_header(output, header);
    }
    let authority = authority.filter(|authority| !authority.is_empty()).ok_or(Declined::Unusual)?;
    if authority != forwarding.authority.as_bytes() {
        forwarding.set_authority(authority).ok_or(Declined::Unusual)?;
    }
    let length = usize::try_from(length.unwrap_or(0)).map_err(|_| Declined::Unusual)?;
    let body = input[head_bytes..].get(..length).ok_or(Declined::Unusual)?;
    push(output, &[&forwarding.lines, b"\r\n", body]);
    let path_start = method.len() + 1;
    Ok(RequestHead {
        bytes: head_bytes + length,
        path: path_start..path_start + target.find('?').unwrap_or(target.len()),
        user_agent: user_agent.unwrap_or_default(),
        has_edge_header,
        is_head: method == "HEAD",
        can_retry: is_idempotent && length == 0,
        closes,
    })
}

/// Replaces `output` with the response head for the client, without the final empty line.
pub(super) fn rewrite_response(input: &[u8], is_head: bool, output: &mut Vec<u8>) -> Result<ResponseHead, Declined> {
    let mut fields = [MaybeUninit::uninit(); DIRECT_HEADERS_MAX];
    let mut response = httparse::Response::new(&mut []);
    let parsed = ParserConfig::default().parse_response_with_uninit_headers(&mut response, input, &mut fields);
    let bytes = head_size(parsed, input)?;
    let (Some(1), Some(status @ 200..), Some(reason)) = (response.version, response.code, response.reason) else {
        return Err(Declined::Unusual);
    };
    let code = [status / 100, status / 10 % 10, status % 10].map(|digit| b'0' + digit as u8);
    output.clear();
    push(output, &[b"HTTP/1.1 ", &code, b" ", reason.as_bytes(), b"\r\n"]);
    let has_body = !is_head && !matches!(status, 204 | 304);
    let (mut framing, mut has_date, mut closes) = (None, false, false);
    for header in &*response.headers {
        let is_forwarded = match classify(header.name) {
            Field::ContentLength => {
                require(framing.replace(Framing::Length(parse_length(header.value)?)).is_none())?;
                has_body || is_head
            }
            Field::TransferEncoding => {
                require(header.value == b"chunked" && framing.replace(Framing::chunked()).is_none())?;
                has_body
            }
            Field::Connection => {
                closes |= is_close(header.value)?;
                false
            }
            Field::Date => {
                has_date = true;
                true
            }
            Field::Extension => return Err(Declined::Unusual),
            Field::HopByHop => false,
            Field::Authorization | Field::Cookie | Field::Host | Field::UserAgent | Field::Other => true,
        };
        if is_forwarded {
            push_header(output, header);
        }
    }
    let framing = if has_body { framing.ok_or(Declined::Unusual)? } else { Framing::Length(0) };
    Ok(ResponseHead { bytes, status, framing, has_date, closes })
}

fn head_size(parsed: httparse::Result<usize>, input: &[u8]) -> Result<usize, Declined> {
    match parsed {
        Ok(Status::Complete(bytes)) if bytes <= DIRECT_BYTES_MAX => Ok(bytes),
        Ok(Status::Partial) if input.len() < DIRECT_BYTES_MAX => Err(Declined::Incomplete),
        _ => Err(Declined::Unusual),
    }
}

fn require(condition: bool) -> Result<(), Declined> {
    if condition { Ok(()) } else { Err(Declined::Unusual) }
}

/// Whether hyper would accept a request target and forward it unchanged.
fn is_plain_target(target: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'#' | b'<' | b'>' | b'`');
    target.starts_with('/') && target.bytes().all(is_plain)
}

/// Accepts only the shortest decimal form. Eighteen digits cannot overflow.
fn parse_length(value: &[u8]) -> Result<u64, Declined> {
    require(matches!(value, [b'0'] | [b'1'..=b'9', ..]) && value.len() <= 18 && value.iter().all(u8::is_ascii_digit))?;
    Ok(value.iter().fold(0, |length, digit| length * 10 + u64::from(digit - b'0')))
}

/// Parses a `Connection` header. Other values name further headers to remove.
fn is_close(value: &[u8]) -> Result<bool, Declined> {
    let closes = value.eq_ignore_ascii_case(b"close");
    require(closes || value.eq_ignore_ascii_case(b"keep-alive")).map(|()| closes)
}

fn push(output: &mut Vec<u8>, parts: &[&[u8]]) {
    parts.iter().for_each(|part| output.extend_from_slice(part));
}

fn push_header(output: &mut Vec<u8>, header: &Header<'_>) {
    push(output, &[header.name.as_bytes(), b": ", header.value, b"\r\n"]);
}
