//! Imports many keys, either all or none.
//!
//! One replica stages the keys, where no reader or peer sees them, and commits them once the input is complete and within
//! the limits. It then applies them, also after a crash, and syncs with its peers.

use fabric::{Refusal, codes};
use tokio::io::{AsyncRead, BufReader};

use crate::import_format::KeyWrite;
use crate::limits::{KEY_OVERHEAD_BYTES, MESSAGE_TARGET_BYTES};
use crate::replica::Replica;
use crate::storage::{Change, Write, is_staging, staging_id};

const BUFFER_BYTES: usize = 64 << 10;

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

fn with_suffix(refusal: Refusal, suffix: &str) -> Refusal {
    Refusal { message: format!("{}; {suffix}", refusal.message), ..refusal }
}

impl Replica {
    /// Sets the keys in `input`, which has the [format of an import](crate::import_format). Returns their number. A dry
    /// run stages them and checks the limits.
    pub async fn import(&self, store: &str, input: impl AsyncRead + Unpin, is_dry_run: bool) -> Result<u64, Refusal> {
        if !self.env().has_large_values() {
            return Err(Refusal::new(codes::FEATURE_LEVEL, "importing keys requires feature level 6")
                .hint("finish the upgrade to version 0.6"));
        }
        let busy = || Refusal::new("busy", "too many imports of keys are running").hint("retry later");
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
        let settled = self.settle(&claim).await;
        let keys = committed?;
        if !is_dry_run {
            settled.map_err(|refusal| with_suffix(refusal, "the import continues once the node has recovered"))?;
            if !self.sync_with_peers().await {
                self.env().check_unsealed().map_err(|it| with_suffix(it, "repeat the import on another node"))?;
            }
        }
        Ok(keys)
    }

    fn claim(&self, staging: String, is_import: bool) -> Option<Claim<'_>> {
        let is_free = self.claimed_stagings().lock().insert(staging.clone());
        is_free.then(|| Claim { replica: self, staging, is_import })
    }

    async fn stage_and_commit(
        &self,
        staging: &str,
        input: impl AsyncRead + Unpin,
        is_dry_run: bool,
    ) -> Result<u64, Refusal> {
        let planned = async {
            self.stage(staging, input).await?;
            self.env().check_unsealed()?;
            self.with_storage(|storage| storage.plan_import(staging, self.store_bytes_max()))?
        };
        let plan = planned.await.map_err(|refusal| with_suffix(refusal, "nothing was written"))?;
        if !is_dry_run {
            self.with_write_lock(|storage, origin, clock| {
                storage.commit_import(staging, clock.tick(origin.now_ms, plan.replaced_time))
            })
            .await?;
        }
        Ok(plan.keys)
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

    /// Settles the imports that a crash or a disconnected client has left.
    pub(crate) async fn settle_imports(&self) -> Result<(), Refusal> {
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
