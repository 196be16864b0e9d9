//! Transfers large values between replicas, one per message.
//!
//! Ordinary messages list such an entry without its value, and merging ignores it in that form. A replica therefore has
//! either the whole new value or its old one.

use std::sync::Arc;

use fabric::{NodeId, Refusal, RpcKind, wire};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::budget::{Purpose, Reservation};
use crate::entry::EntryV1;
use crate::limits::{PUSH_TIMEOUT, VALUE_BYTES_MAX};
use crate::messages::{FETCH_LARGE, FetchV1, OFFER_LARGE, PUSH_LARGE, PushV1, decode_message};
use crate::replica::Replica;
use crate::storage::Write;
use crate::sync::Counterpart;

impl Replica {
    async fn send_large(&self, other: Counterpart<'_>, kind: RpcKind, message: Vec<u8>) -> Result<Vec<u8>, Refusal> {
        match other {
            Counterpart::Node(node) => self.env().call_large(node, kind, &message).await,
            Counterpart::Site(call) => call(kind, message).await,
        }
    }

    /// Syncs between nodes need no reservation, since only a few run at once.
    async fn reserve_for(&self, other: Counterpart<'_>, store: &str) -> Option<Reservation> {
        match other {
            Counterpart::Node(_) => None,
            Counterpart::Site(_) => Some(self.account(Purpose::Background, store).reserve(VALUE_BYTES_MAX).await),
        }
    }

    /// The current entry of a key, with its value. The message is empty if the entry was purged.
    pub(crate) fn load_large(&self, store: &str, key: &str) -> Result<PushV1, Refusal> {
        let entry = self.with_storage(|storage| storage.read_tables()?.entry_up_to(store, key, VALUE_BYTES_MAX))?;
        Ok(PushV1 { store: store.to_owned(), entries: Vec::from_iter(entry) })
    }

    /// Like [`Replica::load_large`], from another replica.
    pub(crate) async fn fetch_large(
        &self,
        other: Counterpart<'_>,
        store: &str,
        key: String,
    ) -> Result<PushV1, Refusal> {
        let request = wire::encode(&FetchV1 { store: store.to_owned(), key });
        PushV1::decode_large(self.send_large(other, FETCH_LARGE, request).await?)
    }

    /// Fetches and merges the value of an entry that was listed without it.
    pub(crate) async fn pull_large(&self, other: Counterpart<'_>, store: &str, listed: EntryV1) -> Result<(), Refusal> {
        let key = listed.key.clone();
        self.check_disk_space()?;
        // Without the value, this only checks the limits for another site's entry.
        if let Counterpart::Site(_) = other {
            self.merge_foreign(store, vec![listed]).await?;
        }
        let _reservation = self.reserve_for(other, store).await;
        let fetched = self.fetch_large(other, store, key).await?;
        self.merge_from(other, store, fetched.entries).await
    }

    /// Sends the value of an entry that was read without it.
    pub(crate) async fn push_large(&self, other: Counterpart<'_>, store: &str, listed: EntryV1) -> Result<(), Refusal> {
        let key = listed.key.clone();
        // A site that refuses the value would otherwise receive it again in every sync.
        if let Counterpart::Site(call) = other {
            let offer = wire::encode(&PushV1 { store: store.to_owned(), entries: vec![listed] });
            call(OFFER_LARGE, offer).await?;
        }
        let _reservation = self.reserve_for(other, store).await;
        let message = self.load_large(store, &key)?.encode_large();
        self.send_large(other, PUSH_LARGE, message).await.map(drop)
    }

    /// Pushes a write to the peers, and returns whether one has persisted it. The value must not outlive the caller's
    /// reservation, so peers that take much longer than the first are left to a sync.
    pub(crate) async fn replicate_large(&self, peers: Vec<NodeId>, message: &Arc<Vec<u8>>) -> bool {
        let mut missing = peers.len();
        let mut pushes = JoinSet::new();
        for peer in peers {
            let (replica, message) = (self.clone(), message.clone());
            pushes.spawn(async move { replica.env().call_large(peer, PUSH_LARGE, &message).await.is_ok() });
        }
        let mut is_stored = false;
        loop {
            let next = match is_stored {
                true => timeout(PUSH_TIMEOUT, pushes.join_next()).await.unwrap_or(None),
                false => pushes.join_next().await,
            };
            match next {
                Some(Ok(true)) => (is_stored, missing) = (true, missing - 1),
                Some(_) => {}
                None => break,
            }
        }
        if missing > 0 {
            self.request_sync();
        }
        is_stored
    }

    /// Serves a message of [`ReplicaEnv::call_large`](crate::ReplicaEnv::call_large).
    pub async fn serve_large(&self, kind: RpcKind, message: Vec<u8>) -> Result<Vec<u8>, Refusal> {
        if kind == FETCH_LARGE {
            let FetchV1 { store, key } = decode_message(&message)?;
            return Ok(self.load_large(&store, &key)?.encode_large());
        }
        self.check_disk_space()?;
        self.commit(Write::Replicated(PushV1::decode_large(message)?)).await?;
        self.env().check_unsealed().map(|()| Vec::new())
    }
}
