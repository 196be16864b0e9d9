//! Pipes bytes between async code and blocking readers or writers. An aborted stream is never mistaken for a complete
//! one.

use std::io::{self, Cursor, Read, Write};

use tokio::sync::mpsc;

use super::limits::QUEUED_CHUNKS_MAX;

/// The reader was dropped because it failed. The reading side reports the underlying error.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReaderGone;

#[derive(Debug)]
pub(crate) struct FeedWriter {
    /// An empty chunk marks the end.
    sender: mpsc::Sender<Vec<u8>>,
}

/// The reading end; its reads block.
#[derive(Debug)]
pub(crate) struct FeedReader {
    receiver: mpsc::Receiver<Vec<u8>>,
    current: Cursor<Vec<u8>>,
    ended: bool,
}

pub(crate) fn feed_channel() -> (FeedWriter, FeedReader) {
    let (to, from) = mpsc::channel(QUEUED_CHUNKS_MAX);
    (FeedWriter { sender: to }, FeedReader { receiver: from, current: Cursor::default(), ended: false })
}

impl FeedWriter {
    /// Sends bytes to the reader, waiting if the queue is full.
    pub(crate) async fn send(&self, bytes: Vec<u8>) -> Result<(), ReaderGone> {
        if bytes.is_empty() { Ok(()) } else { self.sender.send(bytes).await.map_err(|_| ReaderGone) }
    }

    /// Marks the end of the stream.
    pub(crate) async fn end(self) {
        // A dropped reader does not need the end marker.
        let _ = self.sender.send(Vec::new()).await;
    }

    /// Marks the end of the stream from blocking code.
    pub(crate) fn end_blocking(self) {
        let _ = self.sender.blocking_send(Vec::new());
    }
}

impl Write for FeedWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !bytes.is_empty() {
            self.sender.blocking_send(bytes.to_vec()).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl FeedReader {
    /// Returns the next chunk, or `None` at the end. Fails if the stream was aborted.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        let chunk = self.receiver.recv().await.ok_or_else(aborted)?;
        Ok((!chunk.is_empty()).then_some(chunk))
    }
}

fn aborted() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "unexpected end of stream")
}

impl Read for FeedReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while !self.ended && self.current.position() == self.current.get_ref().len() as u64 {
            let chunk = self.receiver.blocking_recv().ok_or_else(aborted)?;
            self.ended = chunk.is_empty();
            self.current = Cursor::new(chunk);
        }
        self.current.read(into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_without_an_end_marker_is_an_error() {
        for ends in [true, false] {
            let (mut feeder, mut feed) = feed_channel();
            feeder.write_all(b"ab").unwrap();
            feeder.write_all(b"c").unwrap();
            if ends {
                feeder.end_blocking()
            } else {
                drop(feeder)
            }
            let mut all = Vec::new();
            assert_eq!(feed.read_to_end(&mut all).is_ok(), ends);
            assert_eq!(all, b"abc");
        }
    }
}
