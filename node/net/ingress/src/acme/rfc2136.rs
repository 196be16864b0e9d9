//! Adds and removes TXT records by dynamic updates (RFC 2136) over TCP, signed with TSIG (RFC 8945).

use std::io;
use std::ops::Range;
use std::time::Duration;

use domain::base::iana::{Class, Rcode, TsigRcode};
use domain::base::{Message, Name, Rtype};
use domain::rdata::Tsig;
use ring::hmac;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const UPDATE_TIMEOUT: Duration = Duration::from_secs(15);
const RECORD_TTL_SECS: u32 = 10;
/// The permitted difference between the clocks.
const FUDGE_SECS: u16 = 300;
/// The header after the ID: opcode UPDATE, one zone, no prerequisite, one update and no additional record.
const HEADER: [u8; 10] = [5 << 3, 0, 0, 1, 0, 0, 0, 1, 0, 0];
/// The position of the number of additional records.
const ADDITIONAL_COUNT: Range<usize> = 10..12;
/// The last TSIG fields: no error, and no other data.
const NO_ERROR: [u8; 4] = [0; 4];

#[derive(Debug, thiserror::Error)]
pub(super) enum UpdateError {
    #[error("the challenge record's name is invalid or too long")]
    Name,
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
    /// A digest in base64, which fits one character string.
    pub value: &'a str,
    pub is_removal: bool,
}

/// A name in canonical wire format.
pub(super) fn encode_name(name: &str) -> Result<Vec<u8>, UpdateError> {
    Name::vec_from_str(&name.to_ascii_lowercase()).map(Name::into_octets).map_err(|_| UpdateError::Name)
}

fn with_length(data: &[u8]) -> Vec<u8> {
    [&(data.len() as u16).to_be_bytes()[..], data].concat()
}

fn question(name: &[u8], kind: Rtype, class: Class) -> Vec<u8> {
    [name, &kind.to_int().to_be_bytes(), &class.to_int().to_be_bytes()].concat()
}

fn record(name: &[u8], kind: Rtype, class: Class, ttl_secs: u32, data: &[u8]) -> Vec<u8> {
    [&question(name, kind, class)[..], &ttl_secs.to_be_bytes(), &with_length(data)].concat()
}

impl Update<'_> {
    fn encode(&self) -> Result<Vec<u8>, UpdateError> {
        let zone = question(&encode_name(self.zone)?, Rtype::SOA, Class::IN);
        let (class, ttl_secs) = if self.is_removal { (Class::NONE, 0) } else { (Class::IN, RECORD_TTL_SECS) };
        let text = [&[self.value.len() as u8][..], self.value.as_bytes()].concat();
        let change = record(&encode_name(self.name)?, Rtype::TXT, class, ttl_secs, &text);
        Ok([&self.id[..], &HEADER, &zone, &change].concat())
    }
}

/// The TSIG record of a message.
struct Signature {
    /// The message as it was before the record was added.
    unsigned: Vec<u8>,
    mac: Vec<u8>,
    signed_secs: u64,
    fudge_secs: u16,
    error: TsigRcode,
}

impl Signature {
    /// `None` unless the last record is a well-formed TSIG record.
    fn of(message: &Message<Vec<u8>>) -> Option<Self> {
        let others = message.header_counts().arcount().checked_sub(1)?;
        let mut section = message.additional().ok()?;
        for _ in 0..others {
            section.next()?.ok()?;
        }
        let mut unsigned = message.as_slice().get(..section.pos())?.to_vec();
        unsigned[ADDITIONAL_COUNT].copy_from_slice(&others.to_be_bytes());
        let last = section.next()?.ok()?.into_record::<Tsig<_, _>>().ok()??;
        let tsig = last.data();
        unsigned[..2].copy_from_slice(&tsig.original_id().to_be_bytes());
        let (mac, signed_secs) = (tsig.mac_slice().to_vec(), u64::from(tsig.time_signed()));
        Some(Signature { unsigned, mac, signed_secs, fudge_secs: tsig.fudge(), error: tsig.error() })
    }
}

/// A TSIG key, with its names in wire format.
struct Key {
    name: Vec<u8>,
    algorithm: Vec<u8>,
    secret: hmac::Key,
}

/// A signed message.
struct Signed {
    bytes: Vec<u8>,
    /// With its length, as the signature of a response covers it.
    mac: Vec<u8>,
}

impl Key {
    /// The TSIG fields before the MAC.
    fn first_fields(&self, signed_secs: u64, fudge_secs: u16) -> Vec<u8> {
        [&self.algorithm[..], &signed_secs.to_be_bytes()[2..], &fudge_secs.to_be_bytes()].concat()
    }

    /// The input of the MAC (RFC 8945, section 4.3). `request_mac` is empty for a request.
    fn mac_input(&self, request_mac: &[u8], message: &[u8], first_fields: &[u8]) -> Vec<u8> {
        let (class, ttl) = (Class::ANY.to_int().to_be_bytes(), 0_u32.to_be_bytes());
        [request_mac, message, &self.name, &class, &ttl, first_fields, &NO_ERROR].concat()
    }

    /// Signs a message that has no additional records.
    fn sign(&self, request_mac: &[u8], mut bytes: Vec<u8>, now_secs: u64) -> Signed {
        let first = self.first_fields(now_secs, FUDGE_SECS);
        let mac = with_length(hmac::sign(&self.secret, &self.mac_input(request_mac, &bytes, &first)).as_ref());
        let data = [&first[..], &mac, &bytes[..2], &NO_ERROR].concat();
        bytes.extend(record(&self.name, Rtype::TSIG, Class::ANY, 0, &data));
        bytes[ADDITIONAL_COUNT].copy_from_slice(&1_u16.to_be_bytes());
        Signed { bytes, mac }
    }

    fn has_signed(&self, request_mac: &[u8], signature: &Signature, now_secs: u64) -> bool {
        let first = self.first_fields(signature.signed_secs, signature.fudge_secs);
        hmac::verify(&self.secret, &self.mac_input(request_mac, &signature.unsigned, &first), &signature.mac).is_ok()
            && signature.signed_secs.abs_diff(now_secs) <= u64::from(signature.fudge_secs)
    }

    /// Only a success needs a valid signature, because a server that rejects the key cannot sign its error.
    fn check_response(&self, request: &Signed, bytes: Vec<u8>, now_secs: u64) -> Result<(), UpdateError> {
        let message = Message::from_octets(bytes).map_err(|_| UpdateError::Malformed)?;
        let header = message.header();
        if !header.qr() || !request.bytes.starts_with(&header.id().to_be_bytes()) {
            return Err(UpdateError::Malformed);
        }
        match Signature::of(&message) {
            Some(signature) if signature.error != TsigRcode::NOERROR => Err(UpdateError::Signature(signature.error)),
            _ if header.rcode() != Rcode::NOERROR => Err(UpdateError::Rejected(header.rcode())),
            Some(signature) if self.has_signed(&request.mac, &signature, now_secs) => Ok(()),
            _ => Err(UpdateError::Unverified),
        }
    }
}

impl Server {
    fn key(&self) -> Result<Key, UpdateError> {
        let (algorithm_name, algorithm) = match self.algorithm {
            Algorithm::Sha256 => ("hmac-sha256", hmac::HMAC_SHA256),
            Algorithm::Sha384 => ("hmac-sha384", hmac::HMAC_SHA384),
            Algorithm::Sha512 => ("hmac-sha512", hmac::HMAC_SHA512),
        };
        let secret = hmac::Key::new(algorithm, &self.secret);
        Ok(Key { name: encode_name(&self.key_name)?, algorithm: encode_name(algorithm_name)?, secret })
    }

    async fn exchange(&self, request: &[u8]) -> io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect(&self.address).await?;
        stream.write_all(&with_length(request)).await?;
        let length = stream.read_u16().await?;
        let mut response = vec![0; usize::from(length)];
        stream.read_exact(&mut response).await?;
        Ok(response)
    }

    pub(super) async fn send(&self, update: &Update<'_>, now_secs: u64) -> Result<(), UpdateError> {
        let key = self.key()?;
        let request = key.sign(&[], update.encode()?, now_secs);
        let response = timeout(UPDATE_TIMEOUT, self.exchange(&request.bytes)).await.map_err(io::Error::from)??;
        key.check_response(&request, response, now_secs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_SECS: u64 = 1_800_000_000;

    fn key(name: &str, secret: u8) -> Key {
        let (key_name, secret) = (name.to_owned(), vec![secret; 32]);
        Server { address: String::new(), key_name, algorithm: Algorithm::Sha256, secret }.key().unwrap()
    }

    fn request(value: &str) -> Signed {
        let update = Update { id: [1, 2], zone: "a.test", name: "b.a.test", value, is_removal: false };
        key("acme", 1).sign(&[], update.encode().unwrap(), NOW_SECS)
    }

    fn response(id: u8, flags: u8, code: u8) -> Vec<u8> {
        vec![1, id, flags, code, 0, 0, 0, 0, 0, 0, 0, 0]
    }

    fn check(bytes: Vec<u8>) -> Result<(), UpdateError> {
        key("acme", 1).check_response(&request("value"), bytes, NOW_SECS)
    }

    #[test]
    fn errors_and_unrelated_responses_are_reported() {
        assert!(check(response(2, 0xa8, 5)).unwrap_err().to_string().contains("REFUSED"));
        for bytes in [response(3, 0xa8, 0), response(2, 0x28, 0), vec![1, 2]] {
            assert!(matches!(check(bytes), Err(UpdateError::Malformed)));
        }
    }

    #[test]
    fn success_needs_a_signature_for_this_request() {
        let signed = |key: Key, value: &str, code: u8, at_secs: u64| {
            key.sign(&request(value).mac, response(2, 0xa8, code), at_secs).bytes
        };
        let valid = signed(key("acme", 1), "value", 0, NOW_SECS + 300);
        check(valid.clone()).unwrap();
        assert!((0..valid.len()).all(|length| check(valid[..length].to_vec()).is_err()));
        let mut altered = signed(key("acme", 1), "value", 5, NOW_SECS);
        altered[3] = 0;
        for bytes in [
            response(2, 0xa8, 0),
            altered,
            signed(key("acme", 2), "value", 0, NOW_SECS),
            signed(key("other", 1), "value", 0, NOW_SECS),
            signed(key("acme", 1), "other", 0, NOW_SECS),
            signed(key("acme", 1), "value", 0, NOW_SECS - 301),
        ] {
            assert!(matches!(check(bytes), Err(UpdateError::Unverified)));
        }
    }
}
