//! Merges an app's stores with their counterparts at another site, using the messages of [`crate::sync`].
//!
//! The other site is not trusted: its messages apply only to the agreed store and its [namespaces](crate::namespace),
//! and its entries must keep to the limits.

use std::collections::BTreeMap;

use fabric::limits::CLOCK_SKEW_MAX;
use fabric::{Code, Refusal, RpcKind, wire};

use crate::entry::EntryV1;
use crate::limits::{KEY_BYTES_MAX, METADATA_BYTES_MAX, TENANT_STORES_MAX, VALUE_BYTES_MAX};
use crate::messages::{
    COMPARE, CompareRequestV1, CompareResponseV1, EXCHANGE, ExchangeRequestV1, FETCH_LARGE, FetchV1, OFFER_LARGE, PUSH,
    PUSH_LARGE, PushV1, StoreSumV1, decode_message,
};
use crate::namespace::is_namespace_of;
use crate::replica::Replica;
use crate::storage::{Storage, Write};
use crate::sync::{Counterpart, SiteCall, unexpected_response};

/// Converts the other site's name or id of a store into the local id. Anything but a namespace of `store` means `store`.
pub(crate) fn local_id(store: &str, foreign: &str) -> String {
    let name = foreign.rsplit('/').next().unwrap_or_default();
    match store.split_once('/') {
        Some((tenant, app)) if is_namespace_of(name, app) => format!("{tenant}/{name}"),
        _ => store.to_owned(),
    }
}

impl Replica {
    /// The checksums of a store and its namespaces, by name. The store itself is first, and has an empty name.
    fn app_checksums(&self, store: &str) -> Result<Vec<StoreSumV1>, Refusal> {
        let all = self.with_storage(Storage::store_checksums)?;
        let sum = all.iter().find(|one| one.store == store).map_or(0, |one| one.sum);
        let namespaces = all.iter().filter(|one| one.store != store && local_id(store, &one.store) == one.store);
        let namespaces = namespaces
            .filter_map(|one| Some(StoreSumV1 { store: one.store.split_once('/')?.1.to_owned(), sum: one.sum }));
        Ok([StoreSumV1 { store: String::new(), sum }].into_iter().chain(namespaces).collect())
    }

    /// The names of the stores whose checksums differ, including those that only one site has.
    fn differing_stores(&self, store: &str, foreign: Vec<StoreSumV1>) -> Result<Vec<String>, Refusal> {
        let mut differences = BTreeMap::<String, u64>::new();
        for one in self.app_checksums(store)?.into_iter().chain(foreign.into_iter().take(TENANT_STORES_MAX as usize)) {
            *differences.entry(one.store).or_default() ^= one.sum;
        }
        Ok(differences.into_iter().filter(|(_, difference)| *difference != 0).map(|(name, _)| name).collect())
    }

    /// Exchanges the differing entries of a store and its namespaces with another site, in both directions.
    pub async fn merge_with_site(&self, store: &str, site: SiteCall<'_>) -> Result<(), Refusal> {
        self.wait_until_synced().await?;
        let request = CompareRequestV1::Stores { sums: self.app_checksums(store)?, is_complete: true };
        let other = Counterpart::Site(site);
        let CompareResponseV1::Stores { differing, .. } = self.call_counterpart(other, COMPARE, &request).await? else {
            return Err(unexpected_response());
        };
        let stores = differing.iter().take(TENANT_STORES_MAX as usize).map(|name| local_id(store, name)).collect();
        self.sync_stores(other, stores).await
    }

    /// Serves one message of [`Replica::merge_with_site`].
    pub async fn serve_site(&self, store: &str, kind: RpcKind, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
        self.wait_until_synced().await?;
        match kind {
            // Merging an offer only checks the limits, since it has no value.
            PUSH | PUSH_LARGE | OFFER_LARGE => {
                let push = if kind == PUSH_LARGE { PushV1::decode_large(body)? } else { decode_message(&body)? };
                self.merge_foreign(&local_id(store, &push.store), push.entries).await.map(|()| Vec::new())
            }
            FETCH_LARGE => {
                let request: FetchV1 = decode_message(&body)?;
                Ok(self.load_large(&local_id(store, &request.store), &request.key)?.encode_large())
            }
            EXCHANGE => {
                let request: ExchangeRequestV1 = decode_message(&body)?;
                let request = ExchangeRequestV1 { store: local_id(store, &request.store), ..request };
                Ok(wire::encode(&self.with_storage(|storage| storage.exchange(&request))?))
            }
            _ => Ok(wire::encode(&match decode_message(&body)? {
                CompareRequestV1::Stores { sums, .. } => {
                    CompareResponseV1::Stores { differing: self.differing_stores(store, sums)?, is_complete: true }
                }
                CompareRequestV1::Ranges { store: foreign, ranges } => {
                    let store = local_id(store, &foreign);
                    CompareResponseV1::Ranges(self.with_storage(|storage| storage.differing_ranges(&store, &ranges))?)
                }
            })),
        }
    }

    pub(crate) async fn merge_foreign(&self, store: &str, entries: Vec<EntryV1>) -> Result<(), Refusal> {
        // A stamp from the future would win against all later writes, and advance this site's clock.
        let latest_ms = self.env().now_ms() + CLOCK_SKEW_MAX.as_millis() as u64;
        if entries.iter().any(|entry| entry.head.stamp.ms() > latest_ms) {
            let message = "the sites' clocks differ by more than 5 min, so their key-value stores are not merged";
            return Err(Refusal::new(Code::ClockSkew, message).hint("synchronize the clocks of both sites"));
        }
        let is_oversized = |entry: &EntryV1| {
            entry.key.len() > KEY_BYTES_MAX
                || entry.head.metadata.as_ref().is_some_and(|metadata| metadata.len() > METADATA_BYTES_MAX)
                || entry.head.length.is_some_and(|length| length as usize > VALUE_BYTES_MAX)
        };
        if entries.iter().any(is_oversized) {
            return Err(Refusal::new(Code::Limit, "the other site sent an oversized key-value entry"));
        }
        if !self.env().has_disk_space() {
            return Err(Refusal::new(Code::DiskFull, "not enough disk space to merge the key-value store"));
        }
        let result = self.commit(Write::Foreign(PushV1 { store: store.to_owned(), entries })).await;
        self.request_sync();
        result.map(drop)
    }
}
