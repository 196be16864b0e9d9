//! Moves messages between the primary and the sockets that the daemon relays to its copies.

use std::io::{self, BufRead, BufWriter, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::thread;

use fabric::NodeId;
use parking_lot::MutexGuard;

use super::volume::Volume;
use crate::frame::Frame;
use crate::replication::{LinkId, Reply};

const BUFFER_BYTES: usize = 128 << 10;

/// Runs a connection until either side ends it.
pub(super) fn run(volume: &Volume, node: NodeId, from: impl BufRead, to: &UnixStream) -> io::Result<()> {
    let Some(link) = volume.update(|primary| primary.connect(node)).flatten() else { return Ok(()) };
    let close = |result: io::Result<()>| {
        volume.update(|primary| primary.disconnect(link));
        to.shutdown(Shutdown::Both).and(result)
    };
    thread::scope(|scope| {
        scope.spawn(|| close(send(volume, link, to)));
        // The other two threads may be blocked on the socket of a stalled copy.
        scope.spawn(|| {
            let mut primary = volume.primary.lock();
            volume.has_disconnected.wait_while(&mut primary, |it| it.as_ref().is_some_and(|it| it.is_connected(link)));
            to.shutdown(Shutdown::Both)
        });
        close(receive(volume, link, from))
    })
}

fn send(volume: &Volume, link: LinkId, to: &UnixStream) -> io::Result<()> {
    // The writer is dropped last, since that may block.
    let mut to = BufWriter::with_capacity(BUFFER_BYTES, to);
    let (mut guard, mut is_flushed) = (volume.primary.lock(), true);
    while let Some(primary) = guard.as_mut().filter(|primary| primary.is_connected(link)) {
        let had_room = primary.accepts_writes();
        match primary.next_request(link) {
            Some(request) => {
                is_flushed = false;
                if !had_room && primary.accepts_writes() {
                    volume.progressed.notify_all();
                }
                MutexGuard::unlocked(&mut guard, || request.to_frame().write(&mut to))?;
            }
            None if is_flushed && primary.is_connected(link) => volume.has_requests.wait(&mut guard),
            None => {
                is_flushed = true;
                MutexGuard::unlocked(&mut guard, || to.flush())?;
            }
        }
    }
    Ok(())
}

fn receive(volume: &Volume, link: LinkId, mut from: impl BufRead) -> io::Result<()> {
    while let Some(frame) = Frame::read(&mut from)? {
        let reply = Reply::from_frame(frame)?;
        let may_send = !matches!(reply, Reply::Flushed(_));
        volume.primary.lock().as_mut().map_or(Ok(()), |it| it.receive(link, reply)).map_err(io::Error::other)?;
        volume.progressed.notify_all();
        if may_send {
            volume.has_requests.notify_all();
        }
    }
    Ok(())
}
