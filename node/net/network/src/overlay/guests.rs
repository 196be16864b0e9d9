//! Accepts connections from machines to their node on each network's gateway addresses. Another component serves them.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Maximum concurrent connections per network. Further ones are closed.
const CONNECTIONS_MAX: usize = 64;
/// Maximum queued connections across all networks.
const QUEUE_MAX: usize = 256;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A connection from a process in a machine.
#[derive(Debug)]
pub struct GuestConnection {
    pub stream: TcpStream,
    /// The tenant that owns the network.
    pub tenant: String,
    /// Counts against the network's connection limit until dropped.
    pub permit: OwnedSemaphorePermit,
}

/// Collects the accepted connections of all networks in one queue.
#[derive(Debug)]
pub(crate) struct GuestListener {
    sender: mpsc::Sender<GuestConnection>,
    receiver: Mutex<Option<mpsc::Receiver<GuestConnection>>>,
}

impl Default for GuestListener {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        GuestListener { sender, receiver: Mutex::new(Some(receiver)) }
    }
}

impl GuestListener {
    /// Takes the receiver of accepted connections. Returns `None` after the first call.
    pub(crate) fn take_receiver(&self) -> Option<mpsc::Receiver<GuestConnection>> {
        self.receiver.lock().take()
    }

    /// Accepts the connections of one network, until the returned set is dropped.
    pub(crate) fn accept(&self, tenant: &str, listeners: Vec<TcpListener>) -> JoinSet<()> {
        let (mut accepting, permits) = (JoinSet::new(), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
        for listener in listeners {
            accepting.spawn(accept(listener, tenant.to_owned(), permits.clone(), self.sender.clone()));
        }
        accepting
    }
}

async fn accept(listener: TcpListener, tenant: String, permits: Arc<Semaphore>, sender: mpsc::Sender<GuestConnection>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                if let Ok(permit) = permits.clone().try_acquire_owned() {
                    let _ = stream.set_nodelay(true);
                    // If the queue is full, this closes the connection.
                    let _ = sender.try_send(GuestConnection { stream, tenant: tenant.clone(), permit });
                }
            }
            Err(error) => {
                tracing::debug!(%error, "failed to accept a connection on a network gateway");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_are_limited_per_network() {
        let guests = GuestListener::default();
        let mut receiver = guests.take_receiver().unwrap();
        assert!(guests.take_receiver().is_none());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepting = guests.accept("default", vec![listener]);
        let (mut clients, mut served) = (Vec::new(), Vec::new());
        for _ in 0..CONNECTIONS_MAX {
            clients.push(TcpStream::connect(address).await.unwrap());
            served.push(receiver.recv().await.unwrap());
        }
        assert!(served.iter().all(|guest| guest.stream.nodelay().unwrap()));
        let excess = TcpStream::connect(address).await.unwrap();
        excess.readable().await.unwrap();
        assert!(!matches!(excess.try_read(&mut [0]), Ok(1..)), "it is closed");
        served.pop();
        clients.push(TcpStream::connect(address).await.unwrap());
        assert!(receiver.recv().await.is_some());
        drop(accepting);
    }
}
