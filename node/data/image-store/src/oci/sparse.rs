//! Finds the data ranges of sparse files, in each of the four formats that tar archives use for them.

use std::io::{self, Read};

use tar::{GnuExtSparseHeader, GnuSparseHeader, Header};

use super::limits::{BLOCK_BYTES, SPANS_MAX};
use super::pax::Pax;
use super::tar_reader::parse_unsigned;

/// A range of a file with data: offset and length. Everything else reads as zeros.
pub(crate) type Span = (u64, u64);

fn invalid_map(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid sparse file map: {what}"))
}

/// Adds the ranges from headers of the old GNU format, up to the first empty one.
fn add_gnu_spans(spans: &mut Vec<Span>, headers: &[GnuSparseHeader]) -> io::Result<()> {
    for header in headers.iter().take_while(|header| !header.is_empty()) {
        spans.push((parse_unsigned(&header.offset)?, parse_unsigned(&header.numbytes)?));
    }
    match spans.len() <= SPANS_MAX {
        true => Ok(()),
        false => Err(invalid_map("too many ranges")),
    }
}

/// Reads the map in a GNU sparse file's header and the blocks after it; returns the file's size and its ranges.
pub(crate) fn read_gnu_map(header: &Header, from: &mut impl Read) -> io::Result<(u64, Vec<Span>)> {
    let gnu = header.as_gnu().ok_or_else(|| invalid_map("expected a GNU tar header"))?;
    let mut spans = Vec::new();
    add_gnu_spans(&mut spans, &gnu.sparse)?;
    let mut more = gnu.is_extended();
    while more {
        let mut block = GnuExtSparseHeader::new();
        from.read_exact(block.as_mut_bytes())?;
        add_gnu_spans(&mut spans, block.sparse())?;
        more = block.is_extended();
    }
    Ok((parse_unsigned(&gnu.realsize)?, spans))
}

fn to_spans(numbers: &[u64]) -> io::Result<Vec<Span>> {
    match numbers.len().is_multiple_of(2) && numbers.len() <= 2 * SPANS_MAX {
        true => Ok(numbers.chunks(2).map(|pair| (pair[0], pair[1])).collect()),
        false => Err(invalid_map("too many ranges, or an offset without a length")),
    }
}

/// Whether an extended header marks its file as sparse.
pub(crate) fn is_pax_sparse(pax: &Pax) -> bool {
    ["GNU.sparse.major", "GNU.sparse.map", "GNU.sparse.numblocks"].iter().any(|key| pax.get(key).is_some())
}

/// Reads a PAX sparse map, from the extended header or from the start of the member's data. Returns the file's size and
/// its ranges. `remaining` is the member's data size, and is reduced by the size of an inline map.
pub(crate) fn read_pax_map(pax: &Pax, from: &mut impl Read, remaining: &mut u64) -> io::Result<(u64, Vec<Span>)> {
    let size = pax.number("GNU.sparse.realsize")?.or(pax.number("GNU.sparse.size")?);
    let size = size.ok_or_else(|| invalid_map("missing file size"))?;
    if pax.get("GNU.sparse.major") == Some(&b"1"[..]) {
        return Ok((size, read_inline_map(from, remaining)?));
    }
    let numbers = match pax.get("GNU.sparse.map") {
        Some(map) => {
            let map = std::str::from_utf8(map).map_err(|_| invalid_map("invalid UTF-8"))?;
            let number = |text: &str| text.parse().map_err(|_| invalid_map("expected a number"));
            map.split(',').filter(|text| !text.is_empty()).map(number).collect::<io::Result<Vec<u64>>>()?
        }
        None => pax.numbers(["GNU.sparse.offset", "GNU.sparse.numbytes"])?,
    };
    Ok((size, to_spans(&numbers)?))
}

/// Reads a map that precedes the content: one number per line, their count first, padded to whole blocks.
fn read_inline_map(from: &mut impl Read, remaining: &mut u64) -> io::Result<Vec<Span>> {
    let (mut numbers, mut number): (Vec<u64>, u64) = (Vec::new(), 0);
    loop {
        let mut block = [0; BLOCK_BYTES];
        *remaining = remaining.checked_sub(BLOCK_BYTES as u64).ok_or_else(|| invalid_map("unexpected end of file"))?;
        from.read_exact(&mut block)?;
        for byte in block {
            match byte {
                b'\n' => numbers.push(std::mem::take(&mut number)),
                b'0'..=b'9' => {
                    let next = number.checked_mul(10).and_then(|number| number.checked_add(u64::from(byte - b'0')));
                    number = next.ok_or_else(|| invalid_map("a number is too large"))?;
                }
                _ => return Err(invalid_map("expected a number")),
            }
            let count = numbers.first().copied().unwrap_or(SPANS_MAX as u64);
            if count > SPANS_MAX as u64 {
                return Err(invalid_map("too many ranges"));
            }
            if numbers.len() as u64 == 1 + 2 * count {
                return to_spans(&numbers[1..]);
            }
        }
    }
}

/// Checks that the ranges are in order and within the file, and that they hold `data` bytes in total.
pub(crate) fn check(spans: &[Span], size: u64, data: u64) -> io::Result<()> {
    let (mut end, mut bytes) = (0u64, 0u64);
    for (offset, length) in spans {
        let next = offset.checked_add(*length).filter(|next| *offset >= end && *next <= size);
        end = next.ok_or_else(|| invalid_map("ranges overlap or extend past the end of the file"))?;
        bytes += length;
    }
    match bytes == data {
        true => Ok(()),
        false => Err(invalid_map("the lengths of the ranges do not add up to the size of the stored data")),
    }
}
