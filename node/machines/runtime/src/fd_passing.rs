//! Non-blocking file descriptor passing between a node's processes.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};

/// Sends bytes and an optional descriptor. Returns the number of bytes sent.
///
/// # Errors
/// Fails if the peer has closed the socket or the buffer is full.
pub fn send(socket: impl AsFd, bytes: &[u8], fd: Option<BorrowedFd<'_>>) -> nix::Result<usize> {
    send_with_fds(socket, bytes, fd.as_slice())
}

/// Like [`send`], with any number of descriptors.
pub(crate) fn send_with_fds(socket: impl AsFd, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> nix::Result<usize> {
    let fds: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&fds)];
    let control: &[ControlMessage<'_>] = if fds.is_empty() { &[] } else { &rights };
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    sendmsg::<()>(socket.as_fd().as_raw_fd(), &[IoSlice::new(bytes)], control, flags, None)
}

/// Receives up to `max_len` bytes and an optional descriptor. Returns no bytes at EOF.
///
/// # Errors
/// [`io::ErrorKind::WouldBlock`] if no data is available.
pub fn receive(socket: impl AsFd, max_len: usize) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
    receive_with_fds(socket, max_len).map(|(bytes, mut fds)| (bytes, fds.pop()))
}

/// Like [`receive`], but returns all descriptors of the message (at most three).
pub(crate) fn receive_with_fds(socket: impl AsFd, max_len: usize) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let mut bytes = vec![0; max_len];
    let mut space = nix::cmsg_space!([RawFd; 3]);
    let mut parts = [IoSliceMut::new(&mut bytes)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC | MsgFlags::MSG_DONTWAIT;
    let message = recvmsg::<()>(socket.as_fd().as_raw_fd(), &mut parts, Some(&mut space), flags)?;
    let mut descriptors = Vec::new();
    // At the open-file limit the kernel drops the descriptors, but the bytes have been consumed.
    for control in message.cmsgs().into_iter().flatten() {
        if let ControlMessageOwned::ScmRights(fds) = control {
            for raw in fds {
                #[expect(unsafe_code, reason = "nix returns raw file descriptors")]
                // SAFETY: the kernel just created this descriptor for the message, so it has no other owner.
                let owned = unsafe { OwnedFd::from_raw_fd(raw) };
                descriptors.push(owned);
            }
        }
    }
    let count = message.bytes;
    bytes.truncate(count);
    Ok((bytes, descriptors))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;

    #[test]
    fn a_message_carries_a_descriptor_or_none() {
        let (receiver, sender) = UnixStream::pair().unwrap();
        assert_eq!(receive(&receiver, 9).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        send(&sender, b"none", None).unwrap();
        let (bytes, fd) = receive(&receiver, 9).unwrap();
        assert_eq!((bytes, fd.is_none()), (b"none".to_vec(), true));
        let (pipe, other) = nix::unistd::pipe().unwrap();
        send(&sender, b"one", Some(other.as_fd())).unwrap();
        drop((other, sender));
        let (_, fd) = receive(&receiver, 9).unwrap();
        nix::unistd::write(fd.unwrap(), b"through").unwrap();
        assert_eq!(nix::unistd::read(&pipe, &mut [0; 9]), Ok(7));
        assert_eq!(receive(&receiver, 9).unwrap().0, b"");
    }
}
