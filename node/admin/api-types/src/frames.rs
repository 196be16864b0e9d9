//! Framing of machine sessions (`exec`, `console`, `copy`) on an upgraded connection: a kind byte, a four-byte
//! big-endian length, and the payload.
//!
//! The admin port forwards these bytes without parsing them. The endpoints are the client and the machine's node.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub const FRAME_PAYLOAD_BYTES_MAX: usize = 64 * 1024;

/// The HTTP `Upgrade` protocol name for machine sessions and port forwarding.
pub const UPGRADE_PROTOCOL: &str = "smartnode-stream";

/// One frame. The caller splits a payload of more than [`FRAME_PAYLOAD_BYTES_MAX`] into several frames.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExecFrame {
    /// To the machine: input. An empty payload means EOF.
    Stdin(Vec<u8>),
    /// From the machine: output. An empty one is a keep-alive.
    Stdout(Vec<u8>),
    /// From the machine: error output.
    Stderr(Vec<u8>),
    /// From the machine, the last frame: exit code, or 128 + signal.
    Exit(i32),
    /// From the machine, the last frame: why the command could not be run.
    Failed(String),
    /// To the machine: the client's terminal size, two bytes per dimension.
    Resize { rows: u16, columns: u16 },
    /// To the machine: the client detaches, and the process keeps running.
    Detach,
    /// From the machine, the first frame: the process has a terminal, so the client should switch to raw mode.
    Terminal,
}

impl ExecFrame {
    fn kind_and_payload(&self) -> (u8, std::borrow::Cow<'_, [u8]>) {
        match self {
            ExecFrame::Stdin(bytes) => (0, bytes.into()),
            ExecFrame::Stdout(bytes) => (1, bytes.into()),
            ExecFrame::Stderr(bytes) => (2, bytes.into()),
            ExecFrame::Exit(code) => (3, code.to_be_bytes().to_vec().into()),
            ExecFrame::Failed(why) => (4, why.as_bytes().into()),
            ExecFrame::Resize { rows, columns } => (5, [rows.to_be_bytes(), columns.to_be_bytes()].concat().into()),
            ExecFrame::Detach => (6, (&[][..]).into()),
            ExecFrame::Terminal => (7, (&[][..]).into()),
        }
    }

    /// Writes the frame and flushes.
    ///
    /// # Errors
    /// I/O errors, or `InvalidInput` for an oversized payload.
    pub async fn write<W: AsyncWrite + Unpin + ?Sized>(&self, out: &mut W) -> io::Result<()> {
        let (kind, payload) = self.kind_and_payload();
        if payload.len() > FRAME_PAYLOAD_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "frame payload exceeds the limit of 64 KiB"));
        }
        let mut framed = Vec::with_capacity(payload.len() + 5);
        framed.push(kind);
        framed.extend_from_slice(&(payload.len() as u32).to_be_bytes());
        framed.extend_from_slice(&payload);
        out.write_all(&framed).await?;
        out.flush().await
    }

    /// Reads the next frame, or `None` at EOF.
    ///
    /// # Errors
    /// I/O errors, or `InvalidData` for an unknown kind or an oversized length.
    pub async fn read<R: AsyncRead + Unpin + ?Sized>(reader: &mut R) -> io::Result<Option<ExecFrame>> {
        let mut header = [0; 5];
        if reader.read(&mut header[..1]).await? == 0 {
            return Ok(None);
        }
        reader.read_exact(&mut header[1..]).await?;
        let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
        if length > FRAME_PAYLOAD_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("frame of {length} bytes exceeds the limit of 64 KiB"),
            ));
        }
        let mut payload = vec![0; length];
        reader.read_exact(&mut payload).await?;
        let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
        Ok(Some(match header[0] {
            0 => ExecFrame::Stdin(payload),
            1 => ExecFrame::Stdout(payload),
            2 => ExecFrame::Stderr(payload),
            3 => ExecFrame::Exit(i32::from_be_bytes(
                payload.try_into().map_err(|_| invalid("invalid exit code frame: expected 4 bytes"))?,
            )),
            4 => ExecFrame::Failed(String::from_utf8_lossy(&payload).into_owned()),
            5 => match payload[..] {
                [a, b, c, d] => {
                    ExecFrame::Resize { rows: u16::from_be_bytes([a, b]), columns: u16::from_be_bytes([c, d]) }
                }
                _ => return Err(invalid("invalid terminal size frame: expected 4 bytes")),
            },
            6 => ExecFrame::Detach,
            7 => ExecFrame::Terminal,
            _ => return Err(invalid("unknown frame kind")),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    #[test]
    fn frames_round_trip() {
        let frames = [
            ExecFrame::Stdin(b"in".to_vec()),
            ExecFrame::Stdin(vec![]),
            ExecFrame::Stdout(vec![0; FRAME_PAYLOAD_BYTES_MAX]),
            ExecFrame::Stderr(b"err".to_vec()),
            ExecFrame::Failed("no such program".into()),
            ExecFrame::Resize { rows: 50, columns: 300 },
            ExecFrame::Detach,
            ExecFrame::Terminal,
            ExecFrame::Exit(-1),
        ];
        block_on(async {
            let mut bytes = Vec::new();
            for frame in &frames {
                frame.write(&mut bytes).await.unwrap();
            }
            let mut reader = bytes.as_slice();
            for frame in frames {
                assert_eq!(ExecFrame::read(&mut reader).await.unwrap(), Some(frame));
            }
            assert_eq!(ExecFrame::read(&mut reader).await.unwrap(), None);
        });
    }

    #[test]
    fn oversized_length_is_rejected_before_allocating() {
        let mut bytes: &[u8] = &[1, 0xff, 0xff, 0xff, 0xff];
        assert_eq!(block_on(ExecFrame::read(&mut bytes)).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let mut reader = bytes.as_slice();
            block_on(async { while let Ok(Some(_)) = ExecFrame::read(&mut reader).await {} });
        }
    }
}
