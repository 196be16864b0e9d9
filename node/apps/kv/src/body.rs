//! Values as HTTP bodies. A large one is in memory only while it has a reservation, and a slow client loses it.

use std::fmt::Display;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use fabric::{Code, Refusal, human};
use http_body_util::BodyExt;
use hyper::body::{Body, Bytes, Frame, SizeHint};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use crate::budget::Reservation;
use crate::limits::{LARGE_TRANSFER_TIMEOUT, SMALL_VALUE_BYTES_MAX, VALUE_BYTES_MAX};

/// A large value is sent in copies of this size, so that a stalled connection holds no more.
const CHUNK_BYTES: usize = 128 << 10;

fn check_length(bytes: usize) -> Result<(), Refusal> {
    if bytes <= VALUE_BYTES_MAX {
        return Ok(());
    }
    Err(Refusal::new(
        Code::TooLarge,
        format!("the value has at least {bytes} bytes; the limit is {VALUE_BYTES_MAX} bytes"),
    ))
}

/// Reads a request body into a single buffer. Collecting the frames instead would use many times their size in memory
/// if they are tiny. `small_timeout` applies until the value proves to be large.
pub async fn read_value<B>(mut body: B, reservation: &Reservation, small_timeout: Duration) -> Result<Vec<u8>, Refusal>
where
    B: Body<Data = Bytes, Error: Display> + Unpin,
{
    let declared = body.size_hint().exact().map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    check_length(declared.unwrap_or(0))?;
    let (mut value, mut started, mut limit) = (Vec::new(), Instant::now(), small_timeout);
    loop {
        if declared.unwrap_or(value.len()) > reservation.bytes_max() {
            reservation.ensure(declared.unwrap_or(VALUE_BYTES_MAX)).await;
            value.reserve_exact(reservation.bytes_max().saturating_sub(value.len()));
            (started, limit) = (Instant::now(), LARGE_TRANSFER_TIMEOUT);
        }
        let data = match timeout_at(started + limit, body.frame()).await {
            Ok(None) => return Ok(value),
            Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
            Ok(Some(Err(error))) => {
                return Err(Refusal::new(Code::Invalid, format!("failed to read the value: {error}")));
            }
            Err(_) => {
                let message = format!("timed out waiting for the value after {}", human::duration(limit));
                return Err(Refusal::new(Code::SlowRequest, message).hint("check your connection and retry"));
            }
        };
        check_length(value.len() + data.len())?;
        value.extend_from_slice(&data);
    }
}

/// A response body of known length.
#[derive(Debug)]
pub struct ValueBody {
    remaining: usize,
    source: Source,
}

#[derive(Debug)]
enum Source {
    Whole(Bytes),
    Chunks(mpsc::Receiver<Bytes>),
}

impl ValueBody {
    pub(crate) fn whole(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        ValueBody { remaining: bytes.len(), source: Source::Whole(bytes) }
    }

    /// Frees a large value and its reservation once it is sent, or after [`LARGE_TRANSFER_TIMEOUT`]. The body then fails.
    pub fn new(value: Vec<u8>, reservation: Reservation) -> Self {
        if value.len() <= SMALL_VALUE_BYTES_MAX {
            return ValueBody::whole(value);
        }
        let (remaining, (sender, chunks)) = (value.len(), mpsc::channel(1));
        tokio::spawn(timeout(LARGE_TRANSFER_TIMEOUT, async move {
            let _reservation = reservation;
            for chunk in value.chunks(CHUNK_BYTES) {
                if sender.send(Bytes::copy_from_slice(chunk)).await.is_err() {
                    return;
                }
            }
        }));
        ValueBody { remaining, source: Source::Chunks(chunks) }
    }
}

impl Body for ValueBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.remaining == 0 {
            return Poll::Ready(None);
        }
        let next = match &mut self.source {
            Source::Whole(bytes) => Some(std::mem::take(bytes)),
            Source::Chunks(chunks) => ready!(chunks.poll_recv(context)),
        };
        self.remaining -= next.as_ref().map_or(0, Bytes::len);
        Poll::Ready(Some(next.map(Frame::data).ok_or_else(|| io::ErrorKind::TimedOut.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::Account;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_reader_loses_its_reservation_and_gets_an_error() {
        let account = Account::standalone();
        let mut stalled = Vec::new();
        for _ in 0..2 {
            stalled.push(ValueBody::new(vec![7; 2 << 20], account.reserve(VALUE_BYTES_MAX).await));
        }
        let (value, started) = (vec![1; 3 << 20], Instant::now());
        let reservation = account.reservation();
        let read = read_value(ValueBody::whole(value.clone()), &reservation, Duration::from_secs(1)).await.unwrap();
        assert!(started.elapsed() >= LARGE_TRANSFER_TIMEOUT && reservation.bytes_max() == value.len());
        assert!(ValueBody::new(read, reservation).collect().await.unwrap().to_bytes() == value);
        assert!(stalled.remove(0).collect().await.is_err());
    }

    #[tokio::test]
    async fn an_oversized_value_is_refused_with_or_without_a_length() {
        let reservation = Account::standalone().reservation();
        let body = || ValueBody::whole(vec![0; VALUE_BYTES_MAX + 1]);
        let declared = read_value(body(), &reservation, LARGE_TRANSFER_TIMEOUT).await;
        // Mapping the frames hides the length.
        let chunked = read_value(body().map_frame(|frame| frame), &reservation, LARGE_TRANSFER_TIMEOUT).await;
        assert_eq!([declared, chunked].map(|read| read.unwrap_err().code), [Code::TooLarge, Code::TooLarge]);
    }
}
