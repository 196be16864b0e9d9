//! Reads a served volume through the server's socket.
//!
//! A thread that waits for FUSE cannot be killed. The server may in turn be waiting for the daemon, so the daemon must
//! not read the FUSE file.

use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::control::{Client, Query};
use super::parent::Parent;
use crate::block::BLOCK_LEN;
use crate::change::Blocks;
use crate::file::BlockFile;

/// Covers a restart of the server.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

/// The current content of a volume, read-only.
#[derive(Debug)]
pub struct ServedFile {
    dir: PathBuf,
    client: Mutex<Option<Client>>,
}

impl ServedFile {
    pub fn new(dir: &Path) -> Self {
        ServedFile { dir: dir.to_owned(), client: Mutex::default() }
    }

    fn query(&self, query: Query, data: &mut [u8]) -> io::Result<u64> {
        let (mut client, mut failed_at) = (self.client.lock(), None);
        loop {
            let connected = client.take().map_or_else(|| Client::connect(&self.dir), Ok);
            match connected.and_then(|mut it| Ok((it.query(query, data)?, it))) {
                Ok((response, connected)) => {
                    *client = Some(connected);
                    return response.map_err(io::Error::other);
                }
                Err(error) if Parent::find(&self.dir).is_none() => {
                    return Err(io::Error::other(format!("the volume's block server is not running: {error}")));
                }
                Err(error) if failed_at.get_or_insert_with(Instant::now).elapsed() > RECONNECT_TIMEOUT => {
                    return Err(error);
                }
                Err(_) => thread::sleep(RECONNECT_DELAY),
            }
        }
    }
}

impl BlockFile for ServedFile {
    fn length(&self) -> io::Result<u64> {
        self.query(Query::Length, &mut [])
    }

    fn resize(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn read_into(&self, bytes: &mut [u8], mut offset: u64) -> io::Result<()> {
        for part in bytes.chunks_mut(Blocks::COUNT_MAX as usize * BLOCK_LEN) {
            let len = part.len() as u64;
            if self.query(Query::Read { offset, len }, part)? < len {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            offset += len;
        }
        Ok(())
    }

    fn write_from(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn punch_hole(&self, _: u64, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync_content(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn next_data(&self, from: u64) -> Option<u64> {
        // After an error, the read that follows fails.
        let length = self.length().unwrap_or(u64::MAX);
        Some(self.query(Query::Seek { from, finds_data: true }, &mut []).unwrap_or(from)).filter(|at| *at < length)
    }

    fn next_hole(&self, from: u64) -> u64 {
        self.query(Query::Seek { from, finds_data: false }, &mut []).map_or(u64::MAX, |at| at.max(from))
    }
}
