//! Lets the requests of other nodes finish before the daemon stops.
//!
//! Clients of published ports are drained first, while HTTP is still served. Such a client may be a session that uses
//! the whole timeout, whereas an ingress closes its connections as soon as they are idle.

use std::sync::OnceLock;
use std::time::Duration;

use fabric::{Code, ConnectionClass, NodeId, Refusal};
use futures_util::future::join_all;
use smartnode_cluster::Cluster;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::task_tracker::TaskTrackerToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::protocol::STOPPING_STREAM;

/// How long requests from other nodes may take when the daemon stops.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Phase {
    streams: TaskTracker,
    deadline: OnceLock<Instant>,
}

impl Phase {
    fn admit(&self) -> Result<TaskTrackerToken, Refusal> {
        // The token comes first, so that a concurrent drain either waits for the stream or refuses it.
        let token = self.streams.token();
        if self.streams.is_closed() {
            Err(Refusal::new(Code::AgentStopping, "the node is stopping"))
        } else {
            Ok(token)
        }
    }

    async fn run(&self) {
        let deadline = *self.deadline.get_or_init(|| Instant::now() + STOP_TIMEOUT);
        self.streams.close();
        let _timed_out = timeout_at(deadline, self.streams.wait()).await;
    }
}

#[derive(Default)]
pub(crate) struct Drain {
    clients: Phase,
    upstreams: Phase,
}

impl Drain {
    /// Admits a connection of an ingress, and delays the stop until the token is dropped. Fails during a stop.
    pub(crate) fn admit(&self) -> Result<TaskTrackerToken, Refusal> {
        self.upstreams.admit()
    }

    /// The same for a client of a published port.
    pub(crate) fn admit_client(&self) -> Result<TaskTrackerToken, Refusal> {
        self.clients.admit()
    }

    /// Like [`Drain::admit_client`], with a token that expires: an old connection is probably a session.
    pub(crate) fn admit_expiring_client(&self) -> Result<AbortOnDropHandle<()>, Refusal> {
        let token = self.admit_client()?;
        Ok(AbortOnDropHandle::new(tokio::spawn(async move {
            sleep(STOP_TIMEOUT).await;
            drop(token);
        })))
    }

    pub(crate) async fn drain_clients(&self) {
        self.clients.run().await;
    }

    pub(crate) async fn run(&self, cluster: &Cluster) {
        self.drain_clients().await;
        let (transport, class) = (cluster.transport(), ConnectionClass::Published);
        let notify = async {
            let connections = transport.peers().into_iter().filter(|open| open.class == class);
            let mut peers: Vec<NodeId> = connections.map(|open| open.peer.id).collect();
            peers.dedup();
            let send = |peer| transport.open_stream(peer, class, STOPPING_STREAM, Vec::new(), STOP_TIMEOUT);
            join_all(peers.into_iter().map(send)).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = self.upstreams.run() => {}
            () = notify => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn http_is_served_while_a_session_delays_the_stop() {
        let (drain, start) = (Drain::default(), Instant::now());
        let _session = drain.admit_expiring_client().unwrap();
        sleep(STOP_TIMEOUT / 2).await;
        drain.drain_clients().await;
        assert_eq!(start.elapsed().as_secs(), STOP_TIMEOUT.as_secs());
        assert!(drain.admit_client().is_err() && drain.admit().is_ok());
    }
}
