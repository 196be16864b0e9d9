//! Stores whole request bodies for routes with the `buffer` option: small ones in memory, and others in unnamed files,
//! which the kernel deletes even if the process is killed.

#![expect(clippy::disallowed_methods, reason = "temporary files of the proxy process, which is not simulated")]

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use fabric::{Share, Shares};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use crate::limits::*;
use crate::upload::RequestBody;

/// Disk space is counted in blocks of this size.
const BLOCK_BYTES: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SpoolError {
    #[error("the request body is too large")]
    TooLarge,
    #[error("the tenant's request buffers are full")]
    Full,
    #[error("the client stopped sending")]
    Timeout,
    #[error("the request body is incomplete")]
    Incomplete,
    #[error("failed to write a temporary file: {0}")]
    Disk(#[from] io::Error),
}

/// The tenants' shares of the buffer space.
pub(crate) struct Spool {
    pub requests: Arc<Shares<Arc<str>>>,
    pub blocks: Arc<Shares<Arc<str>>>,
}

impl Default for Spool {
    fn default() -> Self {
        let blocks = (SPOOL_DISK_BYTES_MAX / BLOCK_BYTES) as usize;
        Spool { requests: Shares::new(SPOOL_REQUESTS_MAX, SPOOL_REQUESTS_MAX), blocks: Shares::new(blocks, blocks) }
    }
}

impl Spool {
    /// Reads `body` to its end, and returns a copy with a known length and without trailers.
    pub(crate) async fn store(
        &self,
        mut body: RequestBody,
        tenant: &Arc<str>,
        directory: PathBuf,
        pause_max: Duration,
    ) -> Result<RequestBody, SpoolError> {
        if !body.limit(SPOOL_BODY_BYTES_MAX) {
            return Err(SpoolError::TooLarge);
        }
        let (progress, directory) = (body.progress(), Arc::<Path>::from(directory));
        let share = self.requests.try_acquire(tenant).ok_or(SpoolError::Full)?;
        let mut stored = Stored { file: None, file_bytes: 0, tail: Vec::new(), blocks: Vec::new(), _request: share };
        while let Some(frame) = timeout(pause_max, body.frame()).await.map_err(|_| SpoolError::Timeout)? {
            let failure = |_| if progress.is_too_large() { SpoolError::TooLarge } else { SpoolError::Incomplete };
            let Ok(data) = frame.map_err(failure)?.into_data() else { break };
            let unwritten = stored.tail.len() + data.len();
            if unwritten <= SPOOL_MEMORY_BYTES_MAX {
                stored.tail.reserve_exact(unwritten.next_power_of_two() - stored.tail.len());
                stored.tail.extend_from_slice(&data);
                continue;
            }
            while stored.blocks.len() as u64 * BLOCK_BYTES < stored.file_bytes + unwritten as u64 {
                stored.blocks.push(self.blocks.try_acquire(tenant).ok_or(SpoolError::Full)?);
            }
            let directory = directory.clone();
            stored = spawn_blocking(move || stored.write(&directory, &data)).await.map_err(io::Error::other)??;
        }
        Ok(RequestBody::stored(StoredBody { stored, offset: 0, reading: None }.boxed_unsync()))
    }
}

struct Stored {
    file: Option<Arc<File>>,
    file_bytes: u64,
    /// The data after that in the file.
    tail: Vec<u8>,
    blocks: Vec<Share<Arc<str>>>,
    _request: Share<Arc<str>>,
}

impl Stored {
    /// Appends the tail and `data` to the file.
    fn write(mut self, directory: &Path, data: &[u8]) -> io::Result<Self> {
        let mut file = self.file.take().map_or_else(|| tempfile::tempfile_in(directory).map(Arc::new), Ok)?;
        let space = rustix::fs::fstatvfs(&*file)?;
        if space.f_bavail.saturating_mul(space.f_frsize) < SPOOL_FREE_BYTES_MIN {
            return Err(io::ErrorKind::StorageFull.into());
        }
        file.write_all(&self.tail)?;
        file.write_all(data)?;
        self.file_bytes += (self.tail.len() + data.len()) as u64;
        self.tail.clear();
        self.file = Some(file);
        Ok(self)
    }
}

struct StoredBody {
    stored: Stored,
    offset: u64,
    reading: Option<JoinHandle<io::Result<Vec<u8>>>>,
}

impl Body for StoredBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let StoredBody { stored, offset, reading } = self.get_mut();
        let count = (stored.file_bytes - *offset).min(SPOOL_MEMORY_BYTES_MAX as u64);
        let Some(file) = stored.file.as_ref().filter(|_| count > 0) else {
            let tail = std::mem::take(&mut stored.tail);
            return Poll::Ready((!tail.is_empty()).then(|| Ok(Frame::data(tail.into()))));
        };
        let task = reading.get_or_insert_with(|| {
            let (file, offset, mut data) = (file.clone(), *offset, vec![0; count as usize]);
            spawn_blocking(move || file.read_exact_at(&mut data, offset).map(|()| data))
        });
        let result = ready!(Pin::new(task).poll(cx));
        (*reading, *offset) = (None, *offset + count);
        Poll::Ready(Some(result.map_err(io::Error::other)?.map(|data| Frame::data(data.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.size_hint().lower() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.stored.file_bytes - self.offset + self.stored.tail.len() as u64)
    }
}
