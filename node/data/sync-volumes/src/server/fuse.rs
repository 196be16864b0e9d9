//! The part of the FUSE protocol that a single file needs (`linux/fuse.h`).
//!
//! The server keeps no state of the connection, so another process can take over at any request. Libraries always
//! perform the handshake, and cannot ask the kernel to resend requests.

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;

use bytes::{Buf, BufMut, TryGetError};
use rustix::io::{Errno, read, writev};

use super::volume::Volume;
use crate::block::{BLOCK_BYTES, BLOCK_LEN, BlockBuffer};
use crate::change::Blocks;
use crate::store::StoreError;

const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const SETATTR: u32 = 4;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;
const FALLOCATE: u32 = 43;
const NOTIFY_RESEND: i32 = 7;

const MAJOR_VERSION: u32 = 7;
const MINOR_VERSION: u32 = 31;
/// `FUSE_ASYNC_READ`, `FUSE_BIG_WRITES`, `FUSE_ASYNC_DIO` and `FUSE_MAX_PAGES`.
const INIT_FLAGS: u32 = 1 | 1 << 5 | 1 << 15 | 1 << 22;
/// `FOPEN_DIRECT_IO` and `FOPEN_PARALLEL_DIRECT_WRITES`.
const OPEN_FLAGS: u32 = 1 | 1 << 6;
const FATTR_SIZE: u32 = 1 << 3;
const IN_HEADER_BYTES: usize = 40;
const OUT_HEADER_BYTES: usize = 16;
const WRITE_IN_BYTES: usize = 40;
const IO_BYTES_MAX: usize = Blocks::COUNT_MAX as usize * BLOCK_LEN;
const BACKGROUND_REQUESTS_MAX: u16 = 128;
/// The size changes only through this connection. Listing the host's loop devices must never wait for a server.
const ATTRIBUTES_VALID_SECONDS: u64 = u32::MAX as u64;

/// The error number of a failed request.
struct Failure(i32);

impl From<TryGetError> for Failure {
    fn from(_: TryGetError) -> Self {
        Failure(libc::EINVAL)
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        tracing::warn!(error = &error as &dyn std::error::Error, "a volume request failed");
        Failure(if matches!(error, StoreError::OutOfRange) { libc::EINVAL } else { libc::EIO })
    }
}

fn send(device: BorrowedFd<'_>, unique: u64, error: i32, body: &[u8]) -> Result<(), Errno> {
    let mut header = [0; OUT_HEADER_BYTES];
    let mut rest = &mut header[..];
    rest.put_u32_ne((OUT_HEADER_BYTES + body.len()) as u32);
    rest.put_i32_ne(error);
    rest.put_u64_ne(unique);
    writev(device, &[IoSlice::new(&header), IoSlice::new(body)]).map(drop)
}

/// Queues again the requests that a crashed server had read. Fails before Linux 6.9.
pub(super) fn resend_requests(device: BorrowedFd<'_>) -> io::Result<()> {
    Ok(send(device, 0, NOTIFY_RESEND, &[])?)
}

/// The buffers of one thread.
pub(super) struct Worker {
    /// Holds a request, and then the data that it reads.
    buffer: BlockBuffer,
    response: Vec<u8>,
}

impl Worker {
    pub(super) fn new() -> Self {
        Worker { buffer: BlockBuffer::new(Blocks::COUNT_MAX + 1), response: Vec::new() }
    }

    /// Serves one request, unless a signal interrupts the wait. Returns false once the file has been unmounted.
    pub(super) fn serve_next(&mut self, device: BorrowedFd<'_>, volume: &Volume) -> io::Result<bool> {
        let len = match read(device, &mut self.buffer[..]) {
            Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => return Ok(true),
            Err(Errno::NODEV) => return Ok(false),
            len => len?,
        };
        let (header, body) = self.buffer[..len].split_at_checked(IN_HEADER_BYTES).ok_or(io::ErrorKind::InvalidData)?;
        let (opcode, unique) = ((&header[4..]).get_u32_ne(), (&header[8..]).get_u64_ne());
        self.response.clear();
        let result = match opcode {
            FORGET | BATCH_FORGET | INTERRUPT => return Ok(true),
            READ => decode_read(body).and_then(|(offset, len)| Ok(volume.read(offset, len, &mut self.buffer)?)),
            _ => run(volume, opcode, body, &mut self.response).map(|()| &self.response[..]),
        };
        let (error, body) = result.map_or_else(|Failure(number)| (-number, &[][..]), |body| (0, body));
        match send(device, unique, error, body) {
            // The request has been aborted.
            Ok(()) | Err(Errno::NOENT) => Ok(true),
            Err(Errno::NODEV) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// The offset and length in a `fuse_read_in`.
fn decode_read(mut body: &[u8]) -> Result<(u64, u64), Failure> {
    let (_handle, offset, len) = (body.try_get_u64_ne()?, body.try_get_u64_ne()?, body.try_get_u32_ne()?);
    Ok((offset, len.into()))
}

fn run(volume: &Volume, opcode: u32, mut body: &[u8], out: &mut Vec<u8>) -> Result<(), Failure> {
    match opcode {
        INIT => put_init(out),
        GETATTR => put_attributes(out, volume.size_bytes()),
        SETATTR => {
            let (valid, _padding, _handle) = (body.try_get_u32_ne()?, body.try_get_u32_ne()?, body.try_get_u64_ne()?);
            if valid & FATTR_SIZE != 0 {
                volume.grow(body.try_get_u64_ne()?)?;
            }
            put_attributes(out, volume.size_bytes());
        }
        OPEN => [0, 0, OPEN_FLAGS, 0].into_iter().for_each(|field| out.put_u32_ne(field)),
        WRITE => {
            let data = body.get(WRITE_IN_BYTES..).ok_or(Failure(libc::EINVAL))?;
            let (_handle, offset) = (body.try_get_u64_ne()?, body.try_get_u64_ne()?);
            volume.write(offset, data)?;
            [data.len() as u32, 0].into_iter().for_each(|field| out.put_u32_ne(field));
        }
        FALLOCATE => {
            let (_handle, offset, len) = (body.try_get_u64_ne()?, body.try_get_u64_ne()?, body.try_get_u64_ne()?);
            if body.try_get_i32_ne()? & (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) == 0 {
                return Err(Failure(libc::EOPNOTSUPP));
            }
            volume.zero(offset, len)?;
        }
        FSYNC => volume.flush()?,
        STATFS => {
            // A loop device takes its discard granularity from the block size.
            out.put_bytes(0, 40);
            [BLOCK_BYTES as u32, 255, BLOCK_BYTES as u32].into_iter().for_each(|field| out.put_u32_ne(field));
            out.resize(80, 0);
        }
        RELEASE => {}
        _ => return Err(Failure(libc::ENOSYS)),
    }
    Ok(())
}

/// A `fuse_init_out`.
fn put_init(out: &mut Vec<u8>) {
    let (readahead_bytes, time_granularity_ns) = (0, 1);
    [MAJOR_VERSION, MINOR_VERSION, readahead_bytes, INIT_FLAGS].into_iter().for_each(|field| out.put_u32_ne(field));
    [BACKGROUND_REQUESTS_MAX, BACKGROUND_REQUESTS_MAX * 3 / 4].into_iter().for_each(|field| out.put_u16_ne(field));
    [IO_BYTES_MAX as u32, time_granularity_ns].into_iter().for_each(|field| out.put_u32_ne(field));
    out.put_u16_ne(Blocks::COUNT_MAX as u16);
    out.resize(64, 0);
}

/// A `fuse_attr_out` without times, owned by root.
fn put_attributes(out: &mut Vec<u8>, size_bytes: u64) {
    let (inode, links) = (1, 1);
    [ATTRIBUTES_VALID_SECONDS, 0, inode, size_bytes, size_bytes / 512].into_iter().for_each(|it| out.put_u64_ne(it));
    out.put_bytes(0, 36);
    [libc::S_IFREG | 0o600, links, 0, 0, 0, BLOCK_BYTES as u32, 0].into_iter().for_each(|it| out.put_u32_ne(it));
}
