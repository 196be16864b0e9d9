//! The body of an import. Each entry is a line of JSON that describes a key, followed by the bytes of its value. An empty
//! line ends the body, so a truncated one is never taken for complete.
//!
//! ```text
//! {"key":"a","bytes":5,"metadata":"{\"n\":1}","expiration_ttl":60}\nhello{"key":"b","bytes":0}\n\n
//! ```

use std::io;

use fabric::{Code, Refusal};
use serde_json::{Value, json};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use crate::limits::VALUE_BYTES_MAX;
use crate::request::{ExpiryV1, check_put, too_large};

pub const END: &[u8] = b"\n";
/// Allows for a key and metadata in which every byte is escaped.
const LINE_BYTES_MAX: u64 = 16 << 10;

/// One key of an import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyWrite {
    pub key: String,
    pub value: Vec<u8>,
    /// Metadata, as JSON.
    pub metadata: Option<String>,
    pub expiry: Option<ExpiryV1>,
}

fn interrupted(error: io::Error) -> Refusal {
    Refusal::new(Code::Invalid, format!("the import is incomplete: {error}"))
}

/// Returns a key without its value, and the value's length.
fn parse_line(line: &[u8]) -> Option<(KeyWrite, usize)> {
    let (mut key, mut bytes, mut metadata, mut after, mut at) = (None, None, None, None, None);
    for (name, value) in serde_json::from_slice::<Value>(line).ok()?.as_object()? {
        match name.as_str() {
            "key" => key = Some(value.as_str()?.to_owned()),
            "bytes" => bytes = Some(usize::try_from(value.as_u64()?).ok()?),
            "metadata" => metadata = Some(value.as_str()?.to_owned()),
            "expiration_ttl" => after = Some(ExpiryV1::After(value.as_u64()?)),
            "expiration" => at = Some(ExpiryV1::At(value.as_u64()?)),
            _ => return None,
        }
    }
    Some((KeyWrite { key: key?, value: Vec::new(), metadata, expiry: after.or(at) }, bytes?))
}

impl KeyWrite {
    /// Checks all limits. A key that has expired since its export is valid: an import skips it.
    pub fn check(&self) -> Result<(), Refusal> {
        check_put(&self.key, &self.value, self.metadata.as_deref(), self.expiry, 0)
    }

    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expiry.is_some_and(|expiry| expiry.to_unix_ms(now_ms) <= now_ms)
    }

    /// The line that precedes the value.
    pub fn line(&self) -> String {
        let mut line = json!({ "key": self.key, "bytes": self.value.len() });
        if let Some(metadata) = &self.metadata {
            line["metadata"] = metadata.as_str().into();
        }
        match self.expiry {
            Some(ExpiryV1::After(seconds)) => line["expiration_ttl"] = seconds.into(),
            Some(ExpiryV1::At(seconds)) => line["expiration"] = seconds.into(),
            None => {}
        }
        format!("{line}\n")
    }

    /// Reads and checks the next entry. Returns `None` at [`END`].
    pub(crate) async fn read(input: &mut (impl AsyncBufRead + Unpin)) -> Result<Option<Self>, Refusal> {
        let mut line = Vec::new();
        (&mut *input).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await.map_err(interrupted)?;
        if line == END {
            let has_more = !input.fill_buf().await.map_err(interrupted)?.is_empty();
            return if has_more { Err(Refusal::new(Code::Invalid, "data follows the empty line")) } else { Ok(None) };
        }
        if !line.ends_with(END) && (line.len() as u64) < LINE_BYTES_MAX {
            return Err(interrupted(io::ErrorKind::UnexpectedEof.into()));
        }
        let Some((mut write, bytes)) = parse_line(&line).filter(|_| line.ends_with(END)) else {
            let expected = "key and bytes, and optionally metadata and expiration or expiration_ttl";
            return Err(Refusal::new(
                Code::Invalid,
                format!("expected a line of at most 16 KiB of JSON with {expected}"),
            ));
        };
        if bytes > VALUE_BYTES_MAX {
            return Err(too_large("value", bytes, VALUE_BYTES_MAX));
        }
        write.check()?;
        write.value = vec![0; bytes];
        input.read_exact(&mut write.value).await.map_err(interrupted)?;
        Ok(Some(write))
    }
}
