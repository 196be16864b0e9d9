//! Decodes gzip files. Unpacking a layer mostly waits for this, and sirocco is about twice as fast as flate2's zlib-rs.

use std::io::{self, BufRead, BufReader, Read};

use sirocco::Format;
use sirocco::inflate::Reader;

use super::limits::READ_BUFFER_BYTES;

/// Reads all members of a file as one stream.
pub(super) struct GzipReader<R> {
    /// `None` after the last member.
    member: Option<Reader<BufReader<R>>>,
}

impl<R: Read> GzipReader<R> {
    pub(super) fn new(from: R) -> Self {
        GzipReader { member: Some(Reader::new(Format::Gzip, BufReader::with_capacity(READ_BUFFER_BYTES, from))) }
    }
}

impl<R: Read> Read for GzipReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.member {
            let read = member.read(into)?;
            if read > 0 || into.is_empty() {
                return Ok(read);
            }
            let has_next = !member.get_mut().fill_buf()?.is_empty();
            self.member = self.member.take().filter(|_| has_next).map(|it| Reader::new(Format::Gzip, it.into_inner()));
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oci::fixtures::gzip;

    fn read(file: &[u8]) -> io::Result<String> {
        io::read_to_string(GzipReader::new(file))
    }

    #[test]
    fn members_are_concatenated() {
        assert_eq!(read(&[gzip(b"one "), gzip(b""), gzip(b"two")].concat()).unwrap(), "one two");
    }

    #[test]
    fn truncation_damage_and_trailing_bytes_are_refused() {
        let (member, mut damaged) = (gzip(b"one"), gzip(b"one"));
        let file = member.repeat(2);
        for length in (1..file.len()).filter(|length| *length != member.len()) {
            assert!(read(&file[..length]).is_err(), "{length}");
        }
        damaged[member.len() - 8] ^= 1;
        assert!(read(&damaged).is_err());
        assert!(read(&[&member[..], b"not a gzip member"].concat()).is_err());
    }
}
