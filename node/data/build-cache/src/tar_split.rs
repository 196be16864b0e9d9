//! Restores the exact bytes of a layer's tar archive from its unpacked files and its *tar-split* record, which has
//! everything but the content of files.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::read::MultiGzDecoder;
use serde::Deserialize;

const FILE: u8 = 1;
/// Headers and padding.
const SEGMENT: u8 = 2;

/// One line of a record.
#[derive(Deserialize)]
struct Entry {
    #[serde(rename = "type")]
    kind: u8,
    #[serde(default)]
    name: String,
    /// Replaces a name that is not UTF-8, in Base64.
    name_raw: Option<String>,
    #[serde(default)]
    size: u64,
    /// The bytes of a segment, in Base64.
    payload: Option<String>,
}

fn decode(text: &str) -> io::Result<Vec<u8>> {
    STANDARD.decode(text).map_err(io::Error::other)
}

/// Writes the archive, and returns its size. `open` gets the name of each file that has content.
pub(crate) fn assemble(record: File, open: impl Fn(&[u8]) -> io::Result<File>, to: &mut impl Write) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in serde_json::Deserializer::from_reader(BufReader::new(MultiGzDecoder::new(record))).into_iter() {
        let Entry { kind, name, name_raw, size, payload } = entry?;
        bytes += match kind {
            SEGMENT => {
                let segment = decode(&payload.unwrap_or_default())?;
                to.write_all(&segment)?;
                segment.len() as u64
            }
            FILE if size == 0 => 0,
            FILE => {
                let name = name_raw.map_or_else(|| Ok(name.into_bytes()), |raw| decode(&raw))?;
                io::copy(&mut open(&name)?.take(size), to)?
            }
            _ => return Err(io::Error::other(format!("unknown tar-split entry type {kind}"))),
        };
    }
    Ok(bytes)
}
