//! Accepts connections of programs in machines to their node, at the gateways of their networks. Another part of the
//! node serves them.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Connections that are served at once for one network. A further one is closed.
const PLACES: usize = 64;
/// Connections of all networks that wait to be served.
const WAITING: usize = 256;
/// A gateway that cannot accept tries again after this.
const PAUSE: Duration = Duration::from_millis(100);

/// A connection of a program in a machine, with its place.
#[derive(Debug)]
pub struct Guest {
    /// The connection.
    pub stream: TcpStream,
    /// The tenant of its network.
    pub tenant: String,
    /// Its place among those of its network, free for others once this is dropped.
    pub place: OwnedSemaphorePermit,
}

/// The connections of all networks.
#[derive(Debug)]
pub struct Guests {
    arrive: mpsc::Sender<Guest>,
    arrived: Mutex<Option<mpsc::Receiver<Guest>>>,
}

impl Default for Guests {
    fn default() -> Self {
        let (arrive, arrived) = mpsc::channel(WAITING);
        Guests { arrive, arrived: Mutex::new(Some(arrived)) }
    }
}

impl Guests {
    /// The connections that arrive from now on; none after the first call.
    pub fn arrivals(&self) -> Option<mpsc::Receiver<Guest>> {
        self.arrived.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Accepts the connections of one network, until the returned set is dropped.
    pub fn accept(&self, tenant: &str, listeners: Vec<TcpListener>) -> JoinSet<()> {
        let (mut accepting, places) = (JoinSet::new(), Arc::new(Semaphore::new(PLACES)));
        for listener in listeners {
            accepting.spawn(accept(listener, tenant.to_owned(), places.clone(), self.arrive.clone()));
        }
        accepting
    }
}

async fn accept(listener: TcpListener, tenant: String, places: Arc<Semaphore>, arrive: mpsc::Sender<Guest>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                if let Ok(place) = places.clone().try_acquire_owned() {
                    let _ = stream.set_nodelay(true);
                    // If there is no room in the queue, this closes the connection.
                    let _ = arrive.try_send(Guest { stream, tenant: tenant.clone(), place });
                }
            }
            Err(error) => {
                tracing::debug!(%error, "a network's gateway cannot accept a connection");
                sleep(PAUSE).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_network_has_places_of_its_own() {
        let guests = Guests::default();
        let mut arrived = guests.arrivals().unwrap();
        assert!(guests.arrivals().is_none());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepting = guests.accept("default", vec![listener]);
        let (mut clients, mut served) = (Vec::new(), Vec::new());
        for _ in 0..PLACES {
            clients.push(TcpStream::connect(address).await.unwrap());
            served.push(arrived.recv().await.unwrap());
        }
        assert!(served.iter().all(|guest| guest.stream.nodelay().unwrap()));
        let further = TcpStream::connect(address).await.unwrap();
        further.readable().await.unwrap();
        assert!(!matches!(further.try_read(&mut [0]), Ok(1..)), "it is closed");
        served.pop();
        clients.push(TcpStream::connect(address).await.unwrap());
        assert!(arrived.recv().await.is_some());
        drop(accepting);
    }
}
