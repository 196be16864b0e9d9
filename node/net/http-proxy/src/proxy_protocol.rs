//! PROXY protocol v1 and v2: a TCP-level proxy sends the client's address at the start of each connection.

use std::io;
use std::net::IpAddr;

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

/// Maximum header size, including extensions. Proxies send the header in one write.
const HEADER_BYTES_MAX: usize = 1_024;
const V1_SIGNATURE: &[u8] = b"PROXY ";
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// The extension `PP2_TYPE_SSL`. Its lowest bit is set if the client used TLS.
const V2_TLS_EXTENSION: u8 = 0x20;

pub(crate) struct ProxiedClient {
    pub address: IpAddr,
    /// Whether the proxy reports that it has terminated TLS.
    pub used_tls: bool,
}

/// Consumes the PROXY header at the start of a connection and returns the client's address. Returns `None` if there is
/// no header or it has no address, as in a proxy's health checks.
pub(crate) async fn read_client(stream: &mut TcpStream) -> io::Result<Option<ProxiedClient>> {
    let mut head = [0; HEADER_BYTES_MAX];
    let length = stream.peek(&mut head).await?;
    let head = &mut head[..length];
    if !head.starts_with(V1_SIGNATURE) && !head.starts_with(V2_SIGNATURE) {
        return Ok(None);
    }
    let (bytes, client) = parse(head).ok_or(io::ErrorKind::InvalidData)?;
    stream.read_exact(&mut head[..bytes]).await?;
    let used_tls = tls_flags(&head[..bytes]).is_some_and(|flags| flags & 1 == 1);
    Ok(client.map(|address| ProxiedClient { address: address.to_canonical(), used_tls }))
}

/// The first byte of a version 2 header's TLS extension.
fn tls_flags(header: &[u8]) -> Option<u8> {
    let (&[_, family, _, _], body) = header.strip_prefix(V2_SIGNATURE)?.split_first_chunk::<4>()?;
    let address_bytes = if family >> 4 == 1 { 12 } else { 36 };
    let mut extensions = body.get(address_bytes..)?;
    loop {
        let (&[kind, high, low], rest) = extensions.split_first_chunk::<3>()?;
        let (value, rest) = rest.split_at_checked(u16::from_be_bytes([high, low]).into())?;
        if kind == V2_TLS_EXTENSION {
            return value.first().copied();
        }
        extensions = rest;
    }
}

/// Parses a PROXY header. Returns its length in bytes and the client's address, if any.
fn parse(head: &[u8]) -> Option<(usize, Option<IpAddr>)> {
    if head.starts_with(V1_SIGNATURE) {
        let end = head.windows(2).position(|pair| pair == b"\r\n")?;
        let mut fields = std::str::from_utf8(&head[V1_SIGNATURE.len()..end]).ok()?.split(' ');
        let client = match fields.next()? {
            "UNKNOWN" => None,
            _ => Some(fields.next()?.parse().ok()?),
        };
        return Some((end + 2, client));
    }
    let [command, family, high, low] = *head.get(V2_SIGNATURE.len()..)?.first_chunk()?;
    let (start, length) = (V2_SIGNATURE.len() + 4, usize::from(u16::from_be_bytes([high, low])));
    let addresses = head.get(start..start + length)?;
    let client = match (command, family >> 4) {
        (0x21, 1) => Some(IpAddr::from(*addresses.first_chunk::<4>()?)),
        (0x21, 2) => Some(IpAddr::from(*addresses.first_chunk::<16>()?)),
        (0x20 | 0x21, _) => None,
        _ => return None,
    };
    Some((start + length, client))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_name_the_client() {
        let parsed =
            |header: &[u8]| parse(&[header, b"GET /"].concat()).map(|(bytes, ip)| (bytes, ip.map(|ip| ip.to_string())));
        let v1 = b"PROXY TCP4 192.0.2.7 10.0.0.1 5000 443\r\n";
        assert_eq!(parsed(v1), Some((v1.len(), Some("192.0.2.7".into()))));
        assert_eq!(parsed(b"PROXY UNKNOWN\r\n"), Some((15, None)));
        let v2 = |command: u8, family: u8, addresses: &[u8]| {
            [V2_SIGNATURE, &[command, family, 0, addresses.len() as u8], addresses].concat()
        };
        let v4 = [192, 0, 2, 7, 10, 0, 0, 1, 0x13, 0x88, 1, 0xbb, 9, 9, 9];
        assert_eq!(parsed(&v2(0x21, 0x11, &v4)), Some((31, Some("192.0.2.7".into()))), "with an addition");
        let v6 = [[0x20, 1, 0xd, 0xb8].as_slice(), &[0; 11], &[7], &[0; 20]].concat();
        assert_eq!(parsed(&v2(0x21, 0x21, &v6)), Some((52, Some("2001:db8::7".into()))));
        assert_eq!(parsed(&v2(0x20, 0, &[])), Some((16, None)), "the proxy itself");
    }

    #[test]
    fn a_bad_header_is_refused() {
        for bad in [&b"PROXY TCP4 here there\r\n"[..], b"PROXY TCP4 192.0.2.7", V2_SIGNATURE] {
            assert_eq!(parse(bad), None, "{bad:?}");
        }
        let short = [V2_SIGNATURE, &[0x21, 0x11, 0, 12, 1, 2]].concat();
        let bad_version = [V2_SIGNATURE, &[0x31, 0x11, 0, 0]].concat();
        assert_eq!((parse(&short), parse(&bad_version)), (None, None));
    }
}
