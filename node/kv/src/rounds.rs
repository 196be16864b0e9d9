//! Comparisons between replicas: each replica regularly compares itself with the others, and both sides get the entries
//! that they lack. So a node catches up on writes that it missed during a partition or a restart.

use std::collections::{BTreeMap, BTreeSet};

use fabric::ids::NodeId;
use fabric::limits::CALL_TIMEOUT;
use fabric::model::Role;
use fabric::rpc::{Kind, Peer, Refusal, Router};
use fabric::wire::{self, Readable, Record};
use tokio::time::sleep;

use crate::limits::{MARKS_MAX, NOTED_EVERY, PUSH_TIMEOUT, ROUND, ROUND_REST};
use crate::messages::{
    COMPARE, CompareV1, ComparedV1, EXCHANGE, ExchangeV1, ExchangedV1, PUSH, PushV1, StoreSumV1, read,
};
use crate::replica::{FillState, NOT_READY, Replica};
use crate::storage::{Storage, Write};

/// Only voters have replicas, so a worker's requests are refused.
fn voter(peer: Peer) -> Result<(), Refusal> {
    match peer.role {
        Role::Voter => Ok(()),
        Role::Worker | Role::Witness => Err(Refusal::new("denied", "a worker has no replica of key-value stores")),
    }
}

/// Serves the other replicas; `replica` gives that of this node, or a refusal while the node starts.
pub fn register(router: &mut Router, replica: impl Fn() -> Result<Replica, Refusal> + Clone + Send + Sync + 'static) {
    for kind in [PUSH, COMPARE, EXCHANGE] {
        let replica = replica.clone();
        router.on(kind, move |peer, body| {
            let replica = voter(peer).and_then(|()| replica());
            async move { replica?.serve(kind, &body).await }
        });
    }
}

/// Names of the stores that are not the same on both sides.
fn differing(ours: Vec<StoreSumV1>, theirs: Vec<StoreSumV1>) -> Vec<String> {
    let by_name =
        |sums: Vec<StoreSumV1>| -> BTreeMap<String, u64> { sums.into_iter().map(|one| (one.store, one.sum)).collect() };
    let (ours, theirs) = (by_name(ours), by_name(theirs));
    let names: BTreeSet<&String> = ours.keys().chain(theirs.keys()).collect();
    names.into_iter().filter(|name| ours.get(*name) != theirs.get(*name)).cloned().collect()
}

fn unexpected() -> Refusal {
    Refusal::new("garbled", "another answer than the question").hint("do all nodes run one version?")
}

impl Replica {
    /// Keeps this replica and the others equal for as long as it is polled.
    pub async fn run(&self) {
        while !self.is_begun() {
            self.woken().await;
        }
        loop {
            if let Err(refusal) = self.round().await {
                tracing::debug!(%refusal, "the key-value stores were not compared");
            }
            sleep(ROUND_REST).await;
            tokio::select! {
                biased;
                () = self.woken() => {}
                () = sleep(ROUND) => {}
            }
        }
    }

    /// Compares this replica with every other one that answers.
    ///
    /// This replica is complete once it agrees with a complete one. If none is complete, as in a new cluster, a
    /// majority of replicas has all entries between them. If no other replica answers, this one goes on with the
    /// entries that it has.
    pub(crate) async fn round(&self) -> Result<(), Refusal> {
        let (me, now_ms) = (self.surroundings().node(), self.surroundings().now_ms());
        self.using(|storage| storage.clean(self.surroundings().confirmed_ms()))?;
        let (mut agreeing, mut is_complete) = (1, false);
        for other in self.others() {
            match self.agree(other).await {
                Ok(theirs_is) => {
                    agreeing += 1;
                    is_complete |= theirs_is;
                }
                Err(refusal) => tracing::debug!(node = %other.short(), %refusal, "a replica was not compared"),
            }
        }
        let holders = self.surroundings().holders();
        let last_ms = self.filled().last_ms;
        if is_complete || (holders.contains(&me) && agreeing > holders.len() / 2) {
            self.note_complete(now_ms)?;
        } else if agreeing == 1 && last_ms != 0 {
            self.set_filled(FillState { is_ready: true, last_ms });
        }
        Ok(())
    }

    fn note_complete(&self, now_ms: u64) -> Result<(), Refusal> {
        let noted_ms = self.using(Storage::complete_ms)?;
        if noted_ms == 0 || now_ms.abs_diff(noted_ms) >= NOTED_EVERY.as_millis() as u64 {
            self.using(|storage| storage.note_complete(now_ms))?;
        }
        self.set_filled(FillState { is_ready: true, last_ms: now_ms });
        Ok(())
    }

    pub(crate) async fn call<A: Record>(&self, node: NodeId, kind: Kind, question: &impl Record) -> Result<A, Refusal>
    where
        A::Archived: Readable<A>,
    {
        read(&self.rpc().call(node, kind, wire::encode(question), CALL_TIMEOUT).await?)
    }

    /// All stores with their sums.
    fn sums(&self) -> Result<Vec<StoreSumV1>, Refusal> {
        let mut sums = self.using(Storage::sums)?;
        sums.retain(|one| self.surroundings().is_known(&one.store));
        Ok(sums)
    }

    /// Whether there are stores of deleted tenants here: see [`Surroundings::is_known`](crate::Surroundings::is_known).
    pub fn has_unknown(&self) -> bool {
        let sums = if self.is_begun() { self.using(Storage::sums) } else { Ok(Vec::new()) };
        sums.is_ok_and(|sums| sums.iter().any(|one| !self.surroundings().is_known(&one.store)))
    }

    /// Removes the stores of deleted tenants.
    pub fn remove_unknown(&self) {
        // A failure does no harm: the caller tries again later.
        let _ = self.using(|storage| storage.drop_where(|store, _| !self.surroundings().is_known(store)));
    }

    /// Makes this replica and another one equal. Returns whether the other one was complete.
    async fn agree(&self, other: NodeId) -> Result<bool, Refusal> {
        loop {
            let ask = CompareV1::Stores { sums: self.sums()?, is_complete: self.is_complete() };
            let ComparedV1::Stores { differing, is_complete } = self.call(other, COMPARE, &ask).await? else {
                return Err(unexpected());
            };
            if is_complete && self.is_outdated() {
                self.start_over()?;
                continue;
            }
            for store in differing {
                self.mend(other, &store).await?;
            }
            return Ok(is_complete);
        }
    }

    /// Empties a replica that was cut off for so long that the others have forgotten deletions that it missed. Entries
    /// from before that time are removed here and come back from the others; later writes of this node stay.
    fn start_over(&self) -> Result<(), Refusal> {
        let common_ms = self.filled().last_ms;
        tracing::info!("this node was cut off for long: its key-value stores are filled anew");
        self.using(|storage| storage.drop_where(|_, head| head.stamp.ms() < common_ms))?;
        self.using(|storage| storage.note_complete(0))?;
        self.set_filled(FillState::default());
        Ok(())
    }

    /// Makes one store equal on both sides.
    async fn mend(&self, other: NodeId, store: &str) -> Result<(), Refusal> {
        let ranges = self.using(|storage| storage.ranges(store))?;
        let ask = CompareV1::Ranges { store: store.to_owned(), ranges: ranges.clone() };
        let ComparedV1::Ranges(differing) = self.call(other, COMPARE, &ask).await? else { return Err(unexpected()) };
        for at in differing.into_iter().map(|at| at as usize) {
            let Some(range) = ranges.get(at) else { return Err(unexpected()) };
            let before = at.checked_sub(1).and_then(|before| ranges[before].until.clone());
            self.exchange(other, store, before, range.until.clone()).await?;
        }
        Ok(())
    }

    /// Compares keys one by one: those behind `after`, up to `until`.
    async fn exchange(
        &self,
        other: NodeId,
        store: &str,
        mut after: Option<String>,
        until: Option<String>,
    ) -> Result<(), Refusal> {
        loop {
            let marks = self.using(|storage| storage.marks(store, after.as_deref(), until.as_deref()))?;
            let last = marks.last().filter(|_| marks.len() >= MARKS_MAX).map(|mark| mark.key.clone());
            let asked = last.or_else(|| until.clone());
            let ask = ExchangeV1 { store: store.to_owned(), after: after.clone(), until: asked.clone(), marks };
            let ExchangedV1 { entries, wanted, reached } = self.call(other, EXCHANGE, &ask).await?;
            if !entries.is_empty() {
                self.commit(Write::Taken(PushV1 { store: store.to_owned(), entries })).await?;
            }
            self.give(other, store, &wanted).await?;
            let reached = reached.or(asked);
            // `None` stands for the end in `until`, and for the beginning in `after`.
            if reached == until || reached <= after {
                return Ok(());
            }
            after = reached;
        }
    }

    /// Gives another replica the keys that it lacks.
    async fn give(&self, other: NodeId, store: &str, mut wanted: &[String]) -> Result<(), Refusal> {
        while !wanted.is_empty() {
            let entries = self.using(|storage| storage.entries(store, wanted))?;
            // All keys that are left have been removed meanwhile.
            let Some(last) = entries.last().map(|entry| entry.key.clone()) else { return Ok(()) };
            let push = PushV1 { store: store.to_owned(), entries };
            self.rpc().call(other, PUSH, wire::encode(&push), PUSH_TIMEOUT).await?;
            let given = wanted.iter().position(|key| *key == last).map_or(wanted.len(), |at| at + 1);
            wanted = &wanted[given..];
        }
        Ok(())
    }

    /// Answers a request of another replica.
    pub(crate) async fn serve(&self, kind: Kind, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        match kind {
            PUSH => {
                self.commit(Write::Taken(read(body)?)).await?;
                Ok(Vec::new())
            }
            COMPARE => Ok(wire::encode(&self.compare(read(body)?)?)),
            _ => {
                let ask: ExchangeV1 = read(body)?;
                Ok(wire::encode(&self.using(|storage| storage.exchange(&ask))?))
            }
        }
    }

    fn compare(&self, ask: CompareV1) -> Result<ComparedV1, Refusal> {
        match ask {
            CompareV1::Stores { sums, is_complete } => {
                if is_complete && self.is_outdated() {
                    // From this replica, deleted keys would come back everywhere.
                    self.wake();
                    return Err(Refusal::new(NOT_READY, "this node was cut off for long, and is to be filled anew"));
                }
                let differing = differing(self.sums()?, sums);
                Ok(ComparedV1::Stores { differing, is_complete: self.is_complete() })
            }
            CompareV1::Ranges { store, ranges } => {
                Ok(ComparedV1::Ranges(self.using(|storage| storage.differing(&store, &ranges))?))
            }
        }
    }
}
