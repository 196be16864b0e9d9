//! Blocking `netlink(7)` requests, for the protocols that `rtnetlink` does not cover.

use std::io;

use rtnetlink::sys::{Socket, SocketAddr};

pub(super) const HEADER_BYTES: usize = 16;
const ATTRIBUTE_HEADER_BYTES: usize = 4;
/// The kernel sends a dump in datagrams of at most this size.
pub(super) const DATAGRAM_BYTES_MAX: usize = 32 * 1024;

/// A connection to the network namespace of the thread that opened it. It keeps that namespace alive.
#[derive(Debug)]
pub(super) struct Netlink(Socket);

impl Netlink {
    pub(super) fn open(protocol: i32) -> io::Result<Self> {
        let socket = Socket::new(protocol)?;
        socket.connect(&SocketAddr::new(0, 0))?;
        Ok(Netlink(socket))
    }

    /// Sends a request and waits for its acknowledgement.
    pub(super) fn execute(&self, kind: u16, body: &[u8]) -> io::Result<()> {
        self.request(kind, libc::NLM_F_ACK, body, &mut |_| {})
    }

    /// Calls `visit` with the body of each listed object.
    pub(super) fn dump(&self, kind: u16, body: &[u8], visit: &mut dyn FnMut(&[u8])) -> io::Result<()> {
        self.request(kind, libc::NLM_F_DUMP, body, visit)
    }

    /// Sends several [`message`]s at once, and returns the first error. The kernel handles them during the send, and
    /// responds only to those that fail.
    pub(super) fn execute_all(&self, messages: &[u8]) -> io::Result<()> {
        self.0.send(messages, 0)?;
        let first = self.receive(libc::MSG_DONTWAIT, &mut |_| {});
        if first.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return Ok(());
        }
        // The next request must not receive the remaining errors.
        while self.0.recv(&mut [0; HEADER_BYTES], libc::MSG_DONTWAIT).is_ok() {}
        first
    }

    fn request(&self, kind: u16, flags: i32, body: &[u8], visit: &mut dyn FnMut(&[u8])) -> io::Result<()> {
        self.0.send(&message(kind, flags, body), 0)?;
        self.receive(0, visit)
    }

    fn receive(&self, flags: i32, visit: &mut dyn FnMut(&[u8])) -> io::Result<()> {
        let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let received = self.0.recv(&mut datagram, flags)?;
            let mut rest = &datagram[..received];
            while let Some(&[a, b, c, d, e, f]) = rest.first_chunk() {
                let length = u32::from_ne_bytes([a, b, c, d]) as usize;
                let body = rest.get(HEADER_BYTES..length).ok_or(io::ErrorKind::UnexpectedEof)?;
                if matches!(i32::from(u16::from_ne_bytes([e, f])), libc::NLMSG_ERROR | libc::NLMSG_DONE) {
                    let code = body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
                    return if code < 0 { Err(io::Error::from_raw_os_error(code.saturating_neg())) } else { Ok(()) };
                }
                visit(body);
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }
}

/// Encodes a request.
pub(super) fn message(kind: u16, flags: i32, body: &[u8]) -> Vec<u8> {
    let (length, flags) = ((HEADER_BYTES + body.len()) as u32, (flags | libc::NLM_F_REQUEST) as u16);
    // The sequence number and the sender's port stay zero, since requests never overlap.
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], body].concat()
}

/// Encodes an attribute, padded to a multiple of four bytes.
pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = (ATTRIBUTE_HEADER_BYTES + value.len()) as u16;
    let padding = &[0u8; 3][..value.len().next_multiple_of(4) - value.len()];
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value, padding].concat()
}

/// The value of the attribute at the end of a `path` of nested attributes.
pub(super) fn find<'a>(mut attributes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    let Some((wanted, path)) = path.split_first() else { return Some(attributes) };
    loop {
        let &[a, b, c, d] = attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = attributes.get(ATTRIBUTE_HEADER_BYTES..length)?;
        if u16::from_ne_bytes([c, d]) & libc::NLA_TYPE_MASK as u16 == *wanted {
            return find(value, path);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_attributes_are_found_and_truncated_ones_are_not() {
        let nested = attribute(2 | libc::NLA_F_NESTED as u16, &attribute(7, b"deep"));
        let message = [attribute(1, b"flat"), nested].concat();
        assert_eq!(find(&message, &[2, 7]), Some(&b"deep"[..]));
        assert_eq!(find(&message, &[7]), None);
        assert_eq!(find(&message[..message.len() - 1], &[2, 7]), None);
        assert_eq!(find(&[0; 8], &[1]), None);
    }
}
