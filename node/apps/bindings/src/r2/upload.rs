//! Reads the body of a request: the JSON of the call, then the content to store.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use ring::digest;

use super::call::Call;
use super::error::R2Error;
use super::limits::UPLOAD_BYTES_MAX;
use super::object::Checksums;
use crate::http::Body;

/// The key of MD5 in [`Checksums`].
pub(super) const MD5_KEY: &str = "0";

/// A request body of a known length.
pub(super) struct Reader {
    body: Body,
    buffered: Bytes,
    remaining: u64,
}

impl Reader {
    pub(super) fn new(body: Body, length: u64) -> Self {
        Reader { body, buffered: Bytes::new(), remaining: length }
    }

    /// Returns at least one byte.
    async fn chunk(&mut self, bytes_max: u64) -> Result<Bytes, R2Error> {
        while self.buffered.is_empty() && self.remaining > 0 {
            let Some(Ok(frame)) = self.body.frame().await else { break };
            self.buffered = frame.into_data().unwrap_or_default();
        }
        let chunk = self.buffered.split_to(bytes_max.min(self.remaining).min(self.buffered.len() as u64) as usize);
        self.remaining -= chunk.len() as u64;
        if chunk.is_empty() {
            self.remaining = 0;
            return Err(R2Error::Incomplete);
        }
        Ok(chunk)
    }

    pub(super) async fn read_exact(&mut self, bytes: usize) -> Result<Vec<u8>, R2Error> {
        let mut content = Vec::new();
        while content.len() < bytes {
            content.extend_from_slice(&self.chunk((bytes - content.len()) as u64).await?);
        }
        Ok(content)
    }

    /// workerd reads no response until it has sent everything, so an early error would reach the app as a lost
    /// connection.
    pub(super) async fn discard(mut self) {
        while self.chunk(u64::MAX).await.is_ok() {}
    }
}

/// A digest that the app has supplied.
struct Expected {
    algorithm: &'static str,
    key: &'static str,
    digest: String,
    /// `None` for MD5, which is always computed.
    context: Option<digest::Context>,
}

impl Expected {
    fn of(call: &Call) -> Result<Option<Self>, R2Error> {
        if let Some(md5) = &call.md5 {
            let md5 = STANDARD.decode(md5).map_err(|_| R2Error::Argument("malformed MD5 checksum"))?;
            return Ok(Some(Expected { algorithm: "MD5", key: MD5_KEY, digest: HEXLOWER.encode(&md5), context: None }));
        }
        let choices = [
            ("SHA-1", "1", &call.sha1, &digest::SHA1_FOR_LEGACY_USE_ONLY),
            ("SHA-256", "2", &call.sha256, &digest::SHA256),
            ("SHA-384", "3", &call.sha384, &digest::SHA384),
            ("SHA-512", "4", &call.sha512, &digest::SHA512),
        ];
        Ok(choices.into_iter().find_map(|(algorithm, key, given, function)| {
            let digest = given.as_ref()?.to_ascii_lowercase();
            Some(Expected { algorithm, key, digest, context: Some(digest::Context::new(function)) })
        }))
    }
}

/// The content of an object or part. The last chunk is withheld unless the checksum matches, so a store that waits for
/// all bytes never accepts damaged content.
pub(super) struct Upload<'a> {
    reader: &'a mut Reader,
    pub size: u64,
    md5: Md5,
    expected: Option<Expected>,
}

impl<'a> Upload<'a> {
    pub(super) fn new(reader: &'a mut Reader, call: &Call) -> Result<Self, R2Error> {
        let upload = Upload { size: reader.remaining, reader, md5: Md5::new(), expected: Expected::of(call)? };
        match upload.size {
            0 => upload.verify().map(|()| upload),
            1..=UPLOAD_BYTES_MAX => Ok(upload),
            _ => Err(R2Error::TooLarge),
        }
    }

    /// Reads `bytes` bytes, or fewer at the end.
    pub(super) async fn read(&mut self, bytes: usize) -> Result<Vec<u8>, R2Error> {
        let content = self.reader.read_exact(self.reader.remaining.min(bytes as u64) as usize).await?;
        self.md5.update(&content);
        if let Some(Expected { context: Some(context), .. }) = &mut self.expected {
            context.update(&content);
        }
        if self.is_finished() {
            self.verify()?;
        }
        Ok(content)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.reader.remaining == 0
    }

    fn verify(&self) -> Result<(), R2Error> {
        let Some(Expected { algorithm, digest, context, .. }) = &self.expected else { return Ok(()) };
        let actual = context.clone().map_or_else(|| self.md5(), |context| HEXLOWER.encode(context.finish().as_ref()));
        if actual == *digest { Ok(()) } else { Err(R2Error::Checksum { algorithm, expected: digest.clone(), actual }) }
    }

    /// The digest of the bytes read so far.
    pub(super) fn md5(&self) -> String {
        HEXLOWER.encode(&self.md5.clone().finalize())
    }

    pub(super) fn supplied_checksums(&self) -> Checksums {
        let mut checksums = Checksums::new();
        checksums.extend(self.expected.iter().map(|expected| (expected.key.to_owned(), expected.digest.clone())));
        checksums
    }

    /// The checksums of a finished upload.
    pub(super) fn checksums(&self) -> Checksums {
        let mut checksums = self.supplied_checksums();
        checksums.insert(MD5_KEY.to_owned(), self.md5());
        checksums
    }
}
