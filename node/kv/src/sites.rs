//! Merges one store with its counterpart at another site, using the messages of [`crate::sync`].
//!
//! The other site is not trusted: its messages apply only to the agreed store, and its entries must keep to the limits.

use fabric::limits::CLOCK_SKEW_MAX;
use fabric::rpc::{Kind, Refusal};
use fabric::wire;

use crate::entry::EntryV1;
use crate::limits::{KEY_BYTES_MAX, METADATA_BYTES_MAX, VALUE_BYTES_MAX};
use crate::messages::{
    COMPARE, CompareRequestV1, CompareResponseV1, EXCHANGE, ExchangeRequestV1, PUSH, PushV1, StoreSumV1, decode_message,
};
use crate::replica::Replica;
use crate::storage::{Storage, Write};
use crate::sync::{Counterpart, SiteCall, unexpected_response};

impl Replica {
    fn checksum_of(&self, store: &str) -> Result<u64, Refusal> {
        let sums = self.with_storage(Storage::store_checksums)?;
        Ok(sums.iter().find(|one| one.store == store).map_or(0, |one| one.sum))
    }

    /// Exchanges the differing entries of a store with another site, in both directions.
    pub async fn merge_with_site(&self, store: &str, site: SiteCall<'_>) -> Result<(), Refusal> {
        self.wait_until_synced().await?;
        let sums = vec![StoreSumV1 { store: String::new(), sum: self.checksum_of(store)? }];
        let other = Counterpart::Site(site);
        match self.call_counterpart(other, COMPARE, &CompareRequestV1::Stores { sums, is_complete: true }).await? {
            CompareResponseV1::Stores { differing, .. } if differing.is_empty() => Ok(()),
            CompareResponseV1::Stores { .. } => self.sync_store(other, store).await,
            CompareResponseV1::Ranges(_) => Err(unexpected_response()),
        }
    }

    /// Serves one message of [`Replica::merge_with_site`].
    pub async fn serve_site(&self, store: &str, kind: Kind, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        self.wait_until_synced().await?;
        match kind {
            PUSH => self.merge_foreign(store, decode_message::<PushV1>(body)?.entries).await.map(|()| Vec::new()),
            EXCHANGE => {
                let request = ExchangeRequestV1 { store: store.to_owned(), ..decode_message(body)? };
                Ok(wire::encode(&self.with_storage(|storage| storage.exchange(&request))?))
            }
            _ => Ok(wire::encode(&match decode_message(body)? {
                CompareRequestV1::Stores { sums, .. } => {
                    let differs = sums.first().map(|one| one.sum) != Some(self.checksum_of(store)?);
                    CompareResponseV1::Stores {
                        differing: Vec::from_iter(differs.then(String::new)),
                        is_complete: true,
                    }
                }
                CompareRequestV1::Ranges { ranges, .. } => {
                    CompareResponseV1::Ranges(self.with_storage(|storage| storage.differing_ranges(store, &ranges))?)
                }
            })),
        }
    }

    pub(crate) async fn merge_foreign(&self, store: &str, entries: Vec<EntryV1>) -> Result<(), Refusal> {
        // A stamp from the future would win against all later writes, and advance this site's clock.
        let latest_ms = self.env().now_ms() + CLOCK_SKEW_MAX.as_millis() as u64;
        if entries.iter().any(|entry| entry.head.stamp.ms() > latest_ms) {
            let message = "the sites' clocks differ by more than 5 min, so their key-value stores are not merged";
            return Err(Refusal::new("clock-skew", message).hint("synchronize the clocks of both sites"));
        }
        let is_oversized = |entry: &EntryV1| {
            entry.key.len() > KEY_BYTES_MAX
                || entry.head.metadata.as_ref().is_some_and(|metadata| metadata.len() > METADATA_BYTES_MAX)
                || entry.value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES_MAX)
        };
        if entries.iter().any(is_oversized) {
            return Err(Refusal::new(fabric::codes::LIMIT, "the other site sent an oversized key-value entry"));
        }
        if !self.env().has_disk_space() {
            return Err(Refusal::new("disk-full", "not enough disk space to merge the key-value store"));
        }
        let result = self.commit(Write::Foreign(PushV1 { store: store.to_owned(), entries })).await;
        self.request_sync();
        result.map(drop)
    }
}
