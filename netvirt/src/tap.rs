//! TAP devices (Linux `Documentation/networking/tuntap.rst`).
//!
//! Each frame has a [`crate::vnet`] header, so that the kernel passes up to 64 KiB of TCP at once without computing
//! checksums.
#![expect(unsafe_code, reason = "TAP devices require ioctls")]

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use futures_util::task::AtomicWaker;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use nix::sys::uio::writev;
use nix::unistd::read;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Longest name of an interface, in bytes.
const NAME_BYTES_MAX: usize = 15;
/// `TUNSETIFF` flags: a TAP device with `virtio_net_hdr` as its only extra header. Creation fails if the device exists.
const FLAGS: libc::c_int = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | libc::IFF_TUN_EXCL;
/// Kernel queue length. Kept short because frames can be 64 KiB and a long queue adds delay, but it must hold the 47
/// frames of a fragmented 64 KiB packet.
const QUEUE_FRAMES: libc::c_int = 128;
/// Queue length for devices without offloads, where each frame is one packet.
const PLAIN_QUEUE_FRAMES: libc::c_int = 1_000;
/// TCP and UDP checksum offload, and TCP segmentation offload for IPv4 and IPv6 with ECN.
const OFFLOADS: libc::c_uint = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN;

mod ioctl {
    nix::ioctl_write_int!(tunsetiff, b'T', 202);
    nix::ioctl_write_int!(tunsetpersist, b'T', 203);
    nix::ioctl_write_int!(tunsetowner, b'T', 204);
    nix::ioctl_write_int!(tunsetoffload, b'T', 208);
    nix::ioctl_write_ptr!(tunsetvnetle, b'T', 220, libc::c_int);
    nix::ioctl_write_ptr_bad!(siocsiftxqlen, libc::SIOCSIFTXQLEN, libc::ifreq);
}

#[expect(clippy::disallowed_methods, reason = "TAP devices are not simulated")]
fn open_tun_device() -> io::Result<File> {
    let flags = libc::O_NONBLOCK | libc::O_CLOEXEC;
    OpenOptions::new().read(true).write(true).custom_flags(flags).open("/dev/net/tun")
}

/// Returns a missing host requirement for TAP devices as `problem: remedy`, if one is detected.
pub fn missing_requirement() -> Option<&'static str> {
    remedy(open_tun_device().err()?.raw_os_error().map(Errno::from_raw)?)
}

/// Maps an error from opening `/dev/net/tun` to `problem: remedy`. The remedies cover containers too, since rented
/// servers are often containers with restricted devices.
fn remedy(errno: Errno) -> Option<&'static str> {
    match errno {
        Errno::ENOENT => Some(
            "/dev/net/tun not found on this host: mkdir -p /dev/net && mknod /dev/net/tun c 10 200 (for a container, \
             pass --device /dev/net/tun)",
        ),
        Errno::ENODEV | Errno::ENXIO => Some("the tun kernel module is not loaded on this host: modprobe tun"),
        Errno::EPERM | Errno::EACCES => Some(
            "permission denied for /dev/net/tun on this host: start the smartnode container with --device \
             /dev/net/tun --cap-add NET_ADMIN",
        ),
        _ => None,
    }
}

/// The userspace end of a TAP device.
#[derive(Debug)]
pub struct Tap {
    file: AsyncFd<OwnedFd>,
    /// Set by a write. The kernel queues its replies, such as TCP acknowledgements, before the write returns, so the
    /// reader can fetch them without waiting for epoll.
    expects_reply: AtomicBool,
    reader: AtomicWaker,
}

impl Tap {
    /// Creates the device `name` in the calling thread's network namespace; it is removed on drop. Needs a tokio
    /// runtime with IO, `CAP_NET_ADMIN` and `/dev/net/tun`. Fails if the name is invalid or in use.
    pub fn open(name: &str) -> io::Result<Self> {
        Self::open_with(name, OFFLOADS, QUEUE_FRAMES)
    }

    /// Like [`Tap::open`], but without offloads, so that frames are already segmented and checksummed when they are
    /// read.
    pub fn open_plain(name: &str) -> io::Result<Self> {
        Self::open_with(name, 0, PLAIN_QUEUE_FRAMES)
    }

    /// Creates a persistent device that the user `owner` can open later.
    pub fn create_persistent(name: &str, owner: u32) -> io::Result<()> {
        let tap = Self::open_plain(name)?;
        // SAFETY: both ioctls take an integer argument.
        unsafe {
            ioctl::tunsetowner(tap.file.as_raw_fd(), owner.into())?;
            ioctl::tunsetpersist(tap.file.as_raw_fd(), 1)?;
        }
        Ok(())
    }

    fn open_with(name: &str, offloads: libc::c_uint, queue_frames: libc::c_int) -> io::Result<Self> {
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(['/', '\0', '%', ' ']) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("invalid interface name {name:?}")));
        }
        let file = open_tun_device()?;
        // SAFETY: all-zero bytes are a valid `ifreq`.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        for (slot, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
            *slot = byte as libc::c_char;
        }
        request.ifr_ifru.ifru_flags = FLAGS as libc::c_short;
        let fd = file.as_raw_fd();
        // SAFETY: `TUNSETIFF` takes the address of an `ifreq`, which lives until the call has returned.
        unsafe { ioctl::tunsetiff(fd, (&raw mut request) as libc::c_ulong) }?;
        // SAFETY: `TUNSETVNETLE` takes the address of an int, and `TUNSETOFFLOAD` a number.
        unsafe {
            ioctl::tunsetvnetle(fd, &1)?;
            ioctl::tunsetoffload(fd, offloads.into())?;
        }
        request.ifr_ifru.ifru_mtu = queue_frames; // aliases `ifr_qlen` in the union
        let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
        // SAFETY: `SIOCSIFTXQLEN` takes the address of an `ifreq`, which names the device.
        unsafe { ioctl::siocsiftxqlen(socket.as_raw_fd(), &request) }?;
        // SAFETY: an `OwnedFd` keeps its descriptor until it is dropped, and `Tap` never replaces it.
        let file = unsafe { AsyncFd::register_with_interest(file.into(), Interest::READABLE) }?;
        Ok(Tap { file, expects_reply: AtomicBool::new(false), reader: AtomicWaker::new() })
    }

    /// Reads the next frame with its header and returns the length. `buffer` must hold `FRAME_BYTES_MAX`, or frames may
    /// be truncated. Only one task may read at a time.
    pub async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        std::future::poll_fn(|context| self.poll_read(context, buffer)).await
    }

    fn poll_read(&self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        if self.expects_reply.swap(false, Ordering::Relaxed)
            && let Ok(length) = read(self.file.get_ref().as_fd(), buffer)
        {
            return Poll::Ready(Ok(length));
        }
        self.reader.register(context.waker());
        loop {
            let mut ready = ready!(self.file.poll_read_ready(context))?;
            let attempt = ready.try_io(|file| read(file.get_ref().as_fd(), buffer).map_err(io::Error::from));
            if let Ok(result) = attempt {
                return Poll::Ready(result);
            }
        }
    }

    /// Writes a frame given as chunks, the first of which starts with the header. The frame is silently dropped if the
    /// queue is full or the interface is down.
    ///
    /// # Errors
    /// Fails if the device is gone or the kernel rejects the frame as invalid.
    pub fn write(&self, chunks: &[IoSlice<'_>]) -> io::Result<()> {
        let written = writev(self.file.get_ref().as_fd(), chunks);
        self.expects_reply.store(true, Ordering::Relaxed);
        self.reader.wake();
        match written {
            Ok(_) | Err(Errno::EAGAIN | Errno::ENOBUFS | Errno::EIO) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_tun_errors_include_a_remedy() {
        for (errno, expected) in [(Errno::ENOENT, "mknod"), (Errno::ENODEV, "modprobe tun"), (Errno::EPERM, "--device")]
        {
            let (_, hint) = remedy(errno).unwrap().split_once(": ").unwrap();
            assert!(hint.contains(expected), "{errno}: {hint}");
        }
        assert_eq!(remedy(Errno::EMFILE), None);
    }

    #[tokio::test]
    async fn invalid_names_are_rejected() {
        for name in ["", "sixteen-letters!", "a/b", "tap%d", "a b"] {
            assert_eq!(Tap::open(name).unwrap_err().kind(), io::ErrorKind::InvalidInput, "{name:?}");
        }
    }
}
