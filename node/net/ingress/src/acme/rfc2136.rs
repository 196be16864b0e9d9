//! Adds and removes TXT records by dynamic updates (RFC 2136) over TCP, signed with TSIG (RFC 8945).

use std::io;
use std::time::Duration;

use domain::base::iana::{Class, Opcode, Rcode, TsigRcode};
use domain::base::message_builder::AdditionalBuilder;
use domain::base::{Message, MessageBuilder, Rtype};
use domain::rdata::tsig::Time48;
use domain::rdata::{Tsig, Txt};
use domain::tsig::{self, ClientTransaction, Key, KeyName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const UPDATE_TIMEOUT: Duration = Duration::from_secs(15);
const RECORD_TTL_SECS: u32 = 10;

#[derive(Debug, thiserror::Error)]
pub(super) enum UpdateError {
    #[error("the challenge record's name is invalid or too long")]
    Name,
    #[error("the update does not fit in a DNS message")]
    TooLarge,
    #[error("failed to reach the DNS server")]
    Io(#[from] io::Error),
    #[error("the DNS server sent an invalid response")]
    Malformed,
    #[error("the DNS server's response has no valid TSIG signature; check the server's address and key")]
    Unverified,
    #[error("the DNS server rejected the TSIG signature with {0}; check the key, its permissions and the clocks")]
    Signature(TsigRcode),
    #[error("the DNS server rejected the update with {0}; check the zone's name and the key's permissions")]
    Rejected(Rcode),
}

#[derive(Clone, Copy, Default, PartialEq, Eq, serde::Deserialize)]
pub(super) enum Algorithm {
    #[default]
    #[serde(rename = "hmac-sha256")]
    Sha256,
    #[serde(rename = "hmac-sha384")]
    Sha384,
    #[serde(rename = "hmac-sha512")]
    Sha512,
}

#[derive(PartialEq, Eq)]
pub(super) struct Server {
    /// `HOST:PORT`.
    pub address: String,
    pub key_name: String,
    pub algorithm: Algorithm,
    pub secret: Vec<u8>,
}

pub(super) struct Update<'a> {
    pub id: [u8; 2],
    pub zone: &'a str,
    pub name: &'a str,
    /// A digest in base64.
    pub value: &'a str,
    pub is_removal: bool,
}

pub(super) fn domain_name(text: &str) -> Result<KeyName, UpdateError> {
    text.to_ascii_lowercase().parse::<KeyName>().map_err(|_| UpdateError::Name)
}

impl Update<'_> {
    /// An update has its zone in the question section, and its changes in the authority section.
    fn message(&self) -> Result<AdditionalBuilder<Vec<u8>>, UpdateError> {
        let mut message = MessageBuilder::new_vec();
        message.header_mut().set_id(u16::from_be_bytes(self.id));
        message.header_mut().set_opcode(Opcode::UPDATE);
        let mut zones = message.question();
        zones.push((domain_name(self.zone)?, Rtype::SOA, Class::IN)).map_err(|_| UpdateError::TooLarge)?;
        let class = if self.is_removal { Class::NONE } else { Class::IN };
        let ttl_secs = if self.is_removal { 0 } else { RECORD_TTL_SECS };
        let text = Txt::<Vec<u8>>::build_from_slice(self.value.as_bytes()).map_err(|_| UpdateError::TooLarge)?;
        let mut changes = zones.authority();
        changes.push((domain_name(self.name)?, class, ttl_secs, text)).map_err(|_| UpdateError::TooLarge)?;
        Ok(changes.additional())
    }

    fn sign(&self, key: Key, now_secs: u64) -> Result<Request, UpdateError> {
        let mut message = self.message()?;
        let transaction = ClientTransaction::request(key, &mut message, Time48::from_u64(now_secs))
            .map_err(|_| UpdateError::TooLarge)?;
        Ok(Request { id: u16::from_be_bytes(self.id), bytes: message.finish(), transaction })
    }
}

/// A signed update.
struct Request {
    id: u16,
    bytes: Vec<u8>,
    transaction: ClientTransaction<Key>,
}

/// The error in a message's TSIG record, which is not verified.
fn signature_error(message: &Message<Vec<u8>>) -> Option<TsigRcode> {
    let record = message.additional().ok()?.limit_to::<Tsig<_, _>>().next()?.ok()?;
    let error = record.data().error();
    (error != TsigRcode::NOERROR).then_some(error)
}

impl Request {
    /// Only a success needs a valid signature, because a server that rejects the key cannot sign its error.
    fn check_response(&self, bytes: Vec<u8>, now_secs: u64) -> Result<(), UpdateError> {
        let mut message = Message::from_octets(bytes).map_err(|_| UpdateError::Malformed)?;
        let header = message.header();
        if !header.qr() || header.id() != self.id {
            return Err(UpdateError::Malformed);
        }
        if let Some(error) = signature_error(&message) {
            return Err(UpdateError::Signature(error));
        }
        if header.rcode() != Rcode::NOERROR {
            return Err(UpdateError::Rejected(header.rcode()));
        }
        self.transaction.answer(&mut message, Time48::from_u64(now_secs)).map_err(|_| UpdateError::Unverified)
    }
}

impl Server {
    fn key(&self) -> Result<Key, UpdateError> {
        let algorithm = match self.algorithm {
            Algorithm::Sha256 => tsig::Algorithm::Sha256,
            Algorithm::Sha384 => tsig::Algorithm::Sha384,
            Algorithm::Sha512 => tsig::Algorithm::Sha512,
        };
        let key = Key::new(algorithm, &self.secret, domain_name(&self.key_name)?, None, None);
        Ok(key.expect("only truncated signatures can have an invalid length"))
    }

    async fn exchange(&self, request: &[u8]) -> io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect(&self.address).await?;
        let framed = [&(request.len() as u16).to_be_bytes()[..], request].concat();
        stream.write_all(&framed).await?;
        let length = stream.read_u16().await?;
        let mut response = vec![0; usize::from(length)];
        stream.read_exact(&mut response).await?;
        Ok(response)
    }

    pub(super) async fn send(&self, update: &Update<'_>, now_secs: u64) -> Result<(), UpdateError> {
        let request = update.sign(self.key()?, now_secs)?;
        let response = timeout(UPDATE_TIMEOUT, self.exchange(&request.bytes)).await.map_err(io::Error::from)??;
        request.check_response(response, now_secs)
    }
}

#[cfg(test)]
mod tests {
    use domain::tsig::ServerTransaction;

    use super::*;

    const NOW_SECS: u64 = 1_800_000_000;

    fn server(name: &str, secret: u8) -> Server {
        let key_name = name.to_owned();
        Server { address: String::new(), key_name, algorithm: Algorithm::Sha256, secret: vec![secret; 32] }
    }

    fn update(value: &str) -> Update<'_> {
        Update { id: [1, 2], zone: "a.test", name: "b.a.test", value, is_removal: false }
    }

    fn request(server: &Server, value: &str) -> Request {
        update(value).sign(server.key().unwrap(), NOW_SECS).unwrap()
    }

    fn response(id: u8, flags: u8, code: u8) -> Vec<u8> {
        vec![1, id, flags, code, 0, 0, 0, 0, 0, 0, 0, 0]
    }

    fn unsigned_response(code: Rcode) -> AdditionalBuilder<Vec<u8>> {
        let mut message = MessageBuilder::new_vec();
        message.header_mut().set_id(0x0102);
        message.header_mut().set_qr(true);
        message.header_mut().set_opcode(Opcode::UPDATE);
        message.header_mut().set_rcode(code);
        message.additional()
    }

    /// The response of `server` to an update with its own key.
    fn signed_response(server: &Server, value: &str, code: Rcode, at_secs: u64) -> Vec<u8> {
        let key = server.key().unwrap();
        let mut received = Message::from_octets(request(server, value).bytes).unwrap();
        let accepted = ServerTransaction::<Key>::request(&key, &mut received, Time48::from_u64(NOW_SECS));
        let mut message = unsigned_response(code);
        accepted.unwrap().unwrap().answer(&mut message, Time48::from_u64(at_secs)).unwrap();
        message.finish()
    }

    fn check(bytes: Vec<u8>) -> Result<(), UpdateError> {
        request(&server("acme", 1), "value").check_response(bytes, NOW_SECS)
    }

    #[test]
    fn update_adds_or_removes_one_record() {
        let start = &b"\x01\x02\x28\0\0\x01\0\0\0\x01\0\0\x01a\x04test\0\0\x06\0\x01\x01b\x01a\x04test\0\0\x10"[..];
        for (is_removal, rest) in [(false, b"\0\x01\0\0\0\x0a\0\x02\x01v"), (true, b"\0\xfe\0\0\0\0\0\x02\x01v")] {
            let message = Update { is_removal, ..update("v") }.message().unwrap();
            assert_eq!(message.finish(), [start, &rest[..]].concat());
        }
    }

    #[test]
    fn errors_and_unrelated_responses_are_reported() {
        assert!(check(response(2, 0xa8, 5)).unwrap_err().to_string().contains("REFUSED"));
        for bytes in [response(3, 0xa8, 0), response(2, 0x28, 0), vec![1, 2]] {
            assert!(matches!(check(bytes), Err(UpdateError::Malformed)));
        }
    }

    #[test]
    fn unsigned_signature_errors_are_named() {
        for error in [TsigRcode::BADSIG, TsigRcode::BADKEY, TsigRcode::BADTIME] {
            let algorithm = domain_name("hmac-sha256").unwrap();
            let empty: &[u8] = &[];
            let data = Tsig::new(algorithm, Time48::from_u64(NOW_SECS), 300, empty, 0x0102, error, empty).unwrap();
            let mut message = unsigned_response(Rcode::NOTAUTH);
            message.push((domain_name("acme").unwrap(), Class::ANY, 0_u32, data)).unwrap();
            assert!(matches!(check(message.finish()), Err(UpdateError::Signature(found)) if found == error));
        }
    }

    #[test]
    fn each_algorithm_signs_and_verifies() {
        for (algorithm, mac_bytes) in [(Algorithm::Sha256, 32), (Algorithm::Sha384, 48), (Algorithm::Sha512, 64)] {
            let server = Server { algorithm, ..server("ACME", 1) };
            assert_eq!(server.key().unwrap().signing_len(), mac_bytes);
            let bytes = signed_response(&server, "value", Rcode::NOERROR, NOW_SECS);
            request(&server, "value").check_response(bytes, NOW_SECS).unwrap();
        }
    }

    #[test]
    fn success_needs_a_signature_for_this_request() {
        let own = server("acme", 1);
        let valid = signed_response(&own, "value", Rcode::NOERROR, NOW_SECS + 300);
        check(valid.clone()).unwrap();
        assert!((0..valid.len()).all(|length| check(valid[..length].to_vec()).is_err()));
        let mut altered = signed_response(&own, "value", Rcode::REFUSED, NOW_SECS);
        altered[3] = 0;
        for bytes in [
            response(2, 0xa8, 0),
            altered,
            signed_response(&server("acme", 2), "value", Rcode::NOERROR, NOW_SECS),
            signed_response(&server("other", 1), "value", Rcode::NOERROR, NOW_SECS),
            signed_response(&own, "other", Rcode::NOERROR, NOW_SECS),
            signed_response(&own, "value", Rcode::NOERROR, NOW_SECS - 301),
        ] {
            assert!(matches!(check(bytes), Err(UpdateError::Unverified)));
        }
    }
}
