//! Imports many keys, either all or none.
//!
//! One replica stages the keys, where no reader sees them. Once the input is complete and within the limits, it copies
//! them to a peer's staging store. The peer commits first, so no key is visible before two replicas can finish the import
//! alone. Each applies a committed import, also after a crash, and syncs pass the keys to the other replicas.

use std::collections::btree_map::Entry;

use fabric::{Code, NodeId, Refusal, wire};
use tokio::io::{AsyncRead, BufReader};
use tokio::time::sleep;

use crate::import_format::KeyWrite;
use crate::limits::{IMPORT_HOLD, KEY_OVERHEAD_BYTES, MESSAGE_TARGET_BYTES, TRANSFER_TIMEOUT};
use crate::messages::{IMPORT_COPY, ImportCopyV1, ImportStepV1};
use crate::replica::Replica;
use crate::storage::{Change, Write, is_staging, staging_id};

const BUFFER_BYTES: usize = 64 << 10;

/// The user of a staging store.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Holder {
    /// Has a [`Claim`].
    Task,
    /// Is sending a copy of its import.
    Peer { until_ms: u64 },
}

/// The exclusive use of a staging store.
struct Claim<'a> {
    replica: &'a Replica,
    staging: String,
    /// Whether the sync loop must take over if the claim is dropped, as when the client disconnects.
    is_import: bool,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.replica.claimed_stagings().lock().remove(&self.staging);
        if self.is_import {
            self.replica.request_sync();
        }
    }
}

struct Committed {
    keys: u64,
    /// The replica that has a copy of the staged keys.
    peer: Option<NodeId>,
    /// Whether the peer has confirmed its commit.
    is_replicated: bool,
}

fn with_suffix(refusal: Refusal, suffix: &str) -> Refusal {
    Refusal { message: format!("{}; {suffix}", refusal.message), ..refusal }
}

impl Replica {
    /// Sets the keys in `input`, which has the [format of an import](crate::import_format). Returns their number. A dry
    /// run stages them and checks the limits.
    pub async fn import(&self, store: &str, input: impl AsyncRead + Unpin, is_dry_run: bool) -> Result<u64, Refusal> {
        let busy = || Refusal::new(Code::Busy, "too many imports of keys are running").hint("retry later");
        let _slot = self.import_slot(store).ok_or_else(busy)?;
        self.wait_until_synced().await?;
        self.settle_imports().await?;
        let mut number = self.env().now_ms();
        let claim = loop {
            match self.claim(staging_id(store, number), true) {
                Some(claim) => break claim,
                None => number += 1,
            }
        };
        let committed = self.stage_and_commit(&claim.staging, input, is_dry_run).await;
        let finish_copy = async {
            if let Ok(Committed { peer: Some(peer), .. }) = &committed {
                // Otherwise the peer's sync loop does this.
                let _ = self.send_step(*peer, &claim.staging, ImportStepV1::Finish).await;
            }
        };
        let ((), settled) = tokio::join!(finish_copy, self.settle(&claim));
        let Committed { keys, peer, is_replicated } = committed?;
        if is_dry_run {
            return Ok(keys);
        }
        settled.map_err(|refusal| with_suffix(refusal, "the import continues once the node has recovered"))?;
        if !self.sync_with_peers().await && !is_replicated {
            self.env().check_unsealed().map_err(|it| with_suffix(it, "repeat the import on another node"))?;
            if peer.is_some() {
                let message = "this node has imported the keys, but no other voter has confirmed them";
                return Err(Refusal::new(Code::Unreachable, message));
            }
        }
        Ok(keys)
    }

    fn claim(&self, staging: String, is_import: bool) -> Option<Claim<'_>> {
        match self.claimed_stagings().lock().entry(staging.clone()) {
            Entry::Vacant(entry) => _ = entry.insert(Holder::Task),
            Entry::Occupied(_) => return None,
        }
        Some(Claim { replica: self, staging, is_import })
    }

    async fn stage_and_commit(
        &self,
        staging: &str,
        input: impl AsyncRead + Unpin,
        is_dry_run: bool,
    ) -> Result<Committed, Refusal> {
        let planned = async {
            self.stage(staging, input).await?;
            self.env().check_unsealed()?;
            let plan = self.with_storage(|storage| storage.plan_import(staging))??;
            let peer = if is_dry_run { None } else { self.copy_to_any_peer(staging).await? };
            Ok::<_, Refusal>((plan, peer))
        };
        let (plan, peer) = planned.await.map_err(|refusal| with_suffix(refusal, "nothing was written"))?;
        let mut is_replicated = false;
        if !is_dry_run {
            let time =
                self.with_write_lock(|_, origin, clock| Ok(clock.tick(origin.now_ms, plan.replaced_time))).await?;
            // Even without a response, the peer may have committed.
            if let Some(peer) = peer {
                is_replicated = self.send_step(peer, staging, ImportStepV1::Commit(time)).await.is_ok();
            }
            let committed = self.commit_import(staging, time).await;
            committed.map_err(|refusal| with_suffix(refusal, "the store gets all keys or none"))?;
        }
        Ok(Committed { keys: plan.keys, peer, is_replicated })
    }

    async fn commit_import(&self, staging: &str, time: u64) -> Result<(), Refusal> {
        self.with_write_lock(|storage, _, clock| {
            clock.observe(time);
            storage.commit_import(staging, time)
        })
        .await
    }

    async fn send_step(&self, peer: NodeId, staging: &str, step: ImportStepV1) -> Result<(), Refusal> {
        let request = wire::encode(&ImportCopyV1 { staging: staging.to_owned(), step });
        self.rpc().call(peer, IMPORT_COPY, request, TRANSFER_TIMEOUT).await?;
        Ok(())
    }

    /// Returns the peer that has all staged keys, or `None` if this is the only live replica.
    async fn copy_to_any_peer(&self, staging: &str) -> Result<Option<NodeId>, Refusal> {
        let (peers, mut cause) = (self.live_peers(), String::new());
        let is_only_voter = self.env().replica_nodes().iter().all(|node| *node == self.env().node());
        if peers.is_empty() && (is_only_voter || self.is_last_live_replica().await) {
            return Ok(None);
        }
        for peer in peers {
            match self.copy_to(peer, staging).await {
                Ok(()) => return Ok(Some(peer)),
                Err(refusal) => cause = format!(": {}", refusal.message),
            }
        }
        Err(Refusal::new(Code::Unreachable, format!("failed to copy the import to another voter{cause}")))
    }

    async fn copy_to(&self, peer: NodeId, staging: &str) -> Result<(), Refusal> {
        self.send_step(peer, staging, ImportStepV1::Begin).await?;
        let renew = async {
            loop {
                sleep(IMPORT_HOLD / 6).await;
                if let Err(refusal) = self.send_step(peer, staging, ImportStepV1::Renew).await {
                    return refusal;
                }
            }
        };
        let copied = tokio::select! {
            biased;
            pushed = self.push_all(peer, staging) => pushed,
            refusal = renew => Err(refusal),
        };
        if copied.is_err() {
            // Otherwise the copy expires.
            let _ = self.send_step(peer, staging, ImportStepV1::Finish).await;
        }
        copied
    }

    /// Passes a peer's copy to the next holder. Fails if the copy may be incomplete, after an expiry or a restart.
    fn pass_copy(&self, staging: &str, next: Holder) -> Result<(), Refusal> {
        match self.claimed_stagings().lock().get_mut(staging) {
            Some(holder @ Holder::Peer { .. }) => *holder = next,
            _ => return Err(Refusal::new(Code::NotReady, "this node has discarded its copy of the import")),
        }
        Ok(())
    }

    pub(crate) async fn serve_import_copy(&self, ImportCopyV1 { staging, step }: ImportCopyV1) -> Result<(), Refusal> {
        if !is_staging(&staging) {
            return Err(Refusal::new(Code::Garbled, "the request names no import"));
        }
        let held = Holder::Peer { until_ms: self.env().now_ms().saturating_add(IMPORT_HOLD.as_millis() as u64) };
        if step != ImportStepV1::Finish {
            self.env().check_unsealed()?;
            self.check_disk_space()?;
        }
        match step {
            ImportStepV1::Begin => {
                self.wait_until_synced().await?;
                let is_free = self.is_complete() && self.store_sizes()?.iter().all(|(store, _)| *store != staging);
                match self.claimed_stagings().lock().entry(staging) {
                    Entry::Vacant(entry) if is_free => _ = entry.insert(held),
                    _ => return Err(Refusal::new(Code::NotReady, "this node is not ready for a copy of the import")),
                }
                Ok(())
            }
            ImportStepV1::Renew => self.pass_copy(&staging, held),
            ImportStepV1::Commit(time) => {
                self.pass_copy(&staging, Holder::Task)?;
                let claim = Claim { replica: self, staging, is_import: true };
                self.commit_import(&claim.staging, time).await
            }
            ImportStepV1::Finish => {
                let claim = match self.pass_copy(&staging, Holder::Task) {
                    Ok(()) => Some(Claim { replica: self, staging, is_import: true }),
                    Err(_) => self.claim(staging, true),
                };
                match claim {
                    Some(claim) => self.settle(&claim).await,
                    None => Ok(()),
                }
            }
        }
    }

    async fn stage(&self, staging: &str, input: impl AsyncRead + Unpin) -> Result<(), Refusal> {
        let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
        let (mut batch, mut bytes, mut number) = (Vec::new(), 0, 0_u64);
        loop {
            number += 1;
            let at_entry = |it: Refusal| Refusal { message: format!("entry {number}: {}", it.message), ..it };
            let Some(write) = KeyWrite::read(&mut input).await.map_err(at_entry)? else {
                return self.stage_batch(batch).await;
            };
            let now_ms = self.env().now_ms();
            if write.has_expired(now_ms) {
                continue;
            }
            let KeyWrite { key, value, metadata, expiry } = write;
            bytes += KEY_OVERHEAD_BYTES + (key.len() + value.len() + metadata.as_ref().map_or(0, String::len)) as u64;
            let expires_ms = expiry.map(|expiry| expiry.to_unix_ms(now_ms));
            batch.push(Write::Local(Change {
                store: staging.to_owned(),
                key,
                value: Some(value),
                metadata,
                expires_ms,
            }));
            if bytes >= MESSAGE_TARGET_BYTES {
                self.stage_batch(std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
        }
    }

    async fn stage_batch(&self, batch: Vec<Write>) -> Result<(), Refusal> {
        self.check_disk_space()?;
        let results = self.with_write_lock(|storage, origin, clock| storage.write(batch, origin, clock)).await?;
        let hint =
            "delete unused keys; during an import, both the old and the new keys count toward the tenant's limit";
        results.into_iter().try_for_each(|result| result.map(drop).map_err(|refusal| refusal.hint(hint)))
    }

    /// Applies a committed import, or discards any other.
    async fn settle(&self, claim: &Claim<'_>) -> Result<(), Refusal> {
        while !self.with_write_lock(|storage, origin, _| storage.advance_import(&claim.staging, origin)).await? {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Settles the imports that a crash, a disconnected client or a lost peer has left.
    pub(crate) async fn settle_imports(&self) -> Result<(), Refusal> {
        let now_ms = self.env().now_ms();
        let has_expired = |holder: &Holder| matches!(holder, Holder::Peer { until_ms } if *until_ms <= now_ms);
        self.claimed_stagings().lock().retain(|_, holder| !has_expired(holder));
        for (staging, _) in self.store_sizes()? {
            if is_staging(&staging)
                && let Some(claim) = self.claim(staging, false)
            {
                self.settle(&claim).await?;
            }
        }
        Ok(())
    }
}
