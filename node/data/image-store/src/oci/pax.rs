//! PAX extended headers of tar archives: `<length> <key>=<value>\n`.
//!
//! Records are split by their length prefix, because values such as file capabilities and ACLs are binary and may
//! contain newlines.

use std::io;

/// Prefix of the keys of extended attributes.
const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";

/// The records of one extended header, in order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Pax(Vec<(Vec<u8>, Vec<u8>)>);

fn invalid_header() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "invalid PAX header in the archive")
}

fn parse_decimal<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

impl Pax {
    /// Reads the content of an extended header.
    pub(crate) fn parse(mut text: &[u8]) -> io::Result<Self> {
        let mut records = Vec::new();
        while !text.is_empty() {
            let space = text.iter().position(|byte| *byte == b' ').ok_or_else(invalid_header)?;
            let length: usize = parse_decimal(&text[..space]).ok_or_else(invalid_header)?;
            let record =
                text.get(space + 1..length).and_then(|record| record.strip_suffix(b"\n")).ok_or_else(invalid_header)?;
            let equals = record.iter().position(|byte| *byte == b'=').ok_or_else(invalid_header)?;
            records.push((record[..equals].to_vec(), record[equals + 1..].to_vec()));
            text = &text[length..];
        }
        Ok(Pax(records))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the value for `key`. If the key is repeated, the last record wins.
    pub(crate) fn get(&self, key: &str) -> Option<&[u8]> {
        self.0.iter().rev().find(|(name, _)| name == key.as_bytes()).map(|(_, value)| value.as_slice())
    }

    /// The value of a key as a number.
    pub(crate) fn number(&self, key: &str) -> io::Result<Option<u64>> {
        self.get(key).map(|value| parse_decimal(value).ok_or_else(invalid_header)).transpose()
    }

    /// Parses the values of all records that have one of `keys`, in header order.
    pub(crate) fn numbers(&self, keys: [&str; 2]) -> io::Result<Vec<u64>> {
        let matching = self.0.iter().filter(|(name, _)| keys.iter().any(|key| name == key.as_bytes()));
        matching.map(|(_, value)| parse_decimal(value).ok_or_else(invalid_header)).collect()
    }

    /// The modification time, seconds and nanoseconds.
    pub(crate) fn mtime(&self) -> io::Result<Option<(i64, u32)>> {
        self.get("mtime").map(|text| parse_time(text).ok_or_else(invalid_header)).transpose()
    }

    /// Extended attributes: names and values.
    pub(crate) fn xattrs(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.iter().filter_map(|(key, value)| Some((key.strip_prefix(XATTR_PREFIX)?, value.as_slice())))
    }
}

/// Parses a Unix timestamp such as `1700000000.25` into seconds and nanoseconds.
fn parse_time(text: &[u8]) -> Option<(i64, u32)> {
    let text = std::str::from_utf8(text).ok()?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = whole.parse().ok()?;
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    let nanos: u32 = digits.parse().ok()?;
    // Before the epoch, seconds and fraction are both negative.
    match whole.starts_with('-') && nanos > 0 {
        true => Some((seconds.checked_sub(1)?, 1_000_000_000 - nanos)),
        false => Some((seconds, nanos)),
    }
}

/// Formats one record, for writing an extended header.
pub(crate) fn encode_record(key: &[u8], value: &[u8]) -> Vec<u8> {
    // The length includes its own digits.
    let rest = key.len() + value.len() + 3;
    let mut length = rest + 1;
    while length != rest + length.to_string().len() {
        length = rest + length.to_string().len();
    }
    [length.to_string().as_bytes(), b" ", key, b"=", value, b"\n"].concat()
}

/// The key of an extended attribute.
pub(crate) fn xattr_key(name: &[u8]) -> Vec<u8> {
    [XATTR_PREFIX, name].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn binary_values_are_read_whole() {
        let capability = b"\x01\0\0\x02\n\n12 a=b\n\0";
        let text =
            [encode_record(b"path", "ä".as_bytes()), encode_record(&xattr_key(b"security.capability"), capability)]
                .concat();
        let pax = Pax::parse(&text).unwrap();
        assert_eq!(pax.get("path"), Some("ä".as_bytes()));
        assert_eq!(pax.xattrs().collect::<Vec<_>>(), [(&b"security.capability"[..], &capability[..])]);
        assert_eq!(Pax::parse(b"30 mtime=1350244992.023960108\n").unwrap().mtime().unwrap().unwrap().1, 23_960_108);
    }

    #[test]
    fn parses_times_before_the_epoch() {
        assert_eq!(parse_time(b"-1.5"), Some((-2, 500_000_000)));
        assert_eq!(parse_time(b"-0.25"), Some((-1, 750_000_000)));
        assert_eq!(parse_time(b"7"), Some((7, 0)));
        assert_eq!(parse_time(b"7.x"), None);
    }

    proptest! {
        #[test]
        fn records_round_trip(records in proptest::collection::vec(("[a-z.]{1,40}", any::<Vec<u8>>()), 0..5)) {
            let text: Vec<u8> = records.iter().flat_map(|(key, value)| encode_record(key.as_bytes(), value)).collect();
            let expected = records.into_iter().map(|(key, value)| (key.into_bytes(), value)).collect();
            prop_assert_eq!(Pax::parse(&text).unwrap(), Pax(expected));
        }

        #[test]
        fn arbitrary_headers_never_panic(text in "[0-9 a=\n]{0,40}") {
            let _ = Pax::parse(text.as_bytes()).map(|pax| pax.mtime());
        }
    }
}
