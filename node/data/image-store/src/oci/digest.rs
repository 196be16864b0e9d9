//! Digests as registries write them: `sha256:<hex>`.

use std::io::{self, Read};

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256, SHA384, SHA512};

/// A digest that is being computed.
#[derive(Clone)]
pub(crate) struct Digester {
    name: &'static str,
    context: Context,
}

impl Digester {
    /// SHA-256, which nearly all registries use.
    pub(crate) fn sha256() -> Self {
        Digester { name: "sha256", context: Context::new(&SHA256) }
    }

    /// Uses the same algorithm as `digest`; `None` if it is unsupported.
    pub(crate) fn for_digest(digest: &str) -> Option<Self> {
        let (name, algorithm) = match digest.split_once(':')?.0 {
            "sha256" => return Some(Digester::sha256()),
            "sha384" => ("sha384", &SHA384),
            "sha512" => ("sha512", &SHA512),
            _ => return None,
        };
        Some(Digester { name, context: Context::new(algorithm) })
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.context.update(bytes);
    }

    /// The digest as text.
    pub(crate) fn finish(self) -> String {
        format!("{}:{}", self.name, HEXLOWER.encode(self.context.finish().as_ref()))
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    let mut digester = Digester::sha256();
    digester.update(bytes);
    digester.finish()
}

/// Whether bytes have this digest; false if its algorithm is not supported.
pub(crate) fn matches_digest(digest: &str, bytes: &[u8]) -> bool {
    Digester::for_digest(digest).is_some_and(|mut digester| {
        digester.update(bytes);
        digester.finish() == digest
    })
}

/// A reader that computes the digest of all bytes read from it.
pub(crate) struct DigestReader<R> {
    inner: R,
    digester: Option<Digester>,
}

impl<R: Read> DigestReader<R> {
    /// Without a `digester`, the reader only passes bytes through.
    pub(crate) fn new(inner: R, digester: Option<Digester>) -> Self {
        DigestReader { inner, digester }
    }

    /// Reads to the end and returns the digest of the whole stream.
    pub(crate) fn finish(mut self) -> io::Result<Option<String>> {
        io::copy(&mut self, &mut io::sink())?;
        Ok(self.digester.map(Digester::finish))
    }
}

impl<R: Read> Read for DigestReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(into)?;
        if let Some(digester) = &mut self.digester {
            digester.update(&into[..read]);
        }
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_written_as_registries_do() {
        let empty_object = "sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a";
        assert_eq!(sha256(b"{}"), empty_object);
        assert!(matches_digest(empty_object, b"{}") && !matches_digest(empty_object, b"{ }"));
        assert!(!matches_digest("md5:99914b932bd37a50b983c5e7c90ae93b", b"{}"));
        assert!(Digester::for_digest("sha512:ab").is_some_and(|digester| digester.finish().len() == 7 + 128));
        let mut reader = DigestReader::new(&b"{}"[..], Some(Digester::sha256()));
        reader.read_exact(&mut [0]).unwrap();
        assert_eq!(reader.finish().unwrap().as_deref(), Some(empty_object));
    }
}
