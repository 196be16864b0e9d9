//! Converts stored sink records to delivery targets, and delivers to them.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use fabric::Backoff;
use fabric::model::Name;
use raft_store::command::PolicyKey;
use raft_store::policies::sinks::SinkRecord;
use smartnode_api_types::backend::Result;
use smartnode_secrets::{decrypt_policy, encrypt_policy};
use tokio::time::sleep;

use crate::handle::Telemetry;
use crate::transport::Delivery;
use crate::transport::address::{Address, AddressError};
use crate::transport::formats::Message;
use crate::transport::target::{HostFilter, Target};

/// Initial and maximum retry delay. It doubles after each failure.
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Maximum messages per attempt.
const BATCH_MAX: usize = 256;

#[derive(Debug, thiserror::Error)]
pub(crate) enum TargetError {
    #[error("failed to decrypt the sink's address; create the sink again")]
    Undecryptable,
    #[error("the sink's record is damaged; create the sink again")]
    Damaged,
    #[error(transparent)]
    Address(#[from] AddressError),
}

/// The label that identifies a sink, also used for encryption.
pub(crate) fn sink_label(key: &PolicyKey) -> String {
    raft_store::state::encryption::sink_label(key)
}

impl Telemetry {
    /// Encrypts the secret and the address of a sink.
    pub(super) fn seal_sink(&self, key: &PolicyKey, secret: &[u8; 32], address: &str) -> Result<Vec<u8>> {
        let (plain, entropy) = ([secret, address.as_bytes()].concat(), &*self.cluster.seams().entropy);
        Ok(self.cluster.ledger().read(|state| encrypt_policy(state, &sink_label(key), plain, entropy))?)
    }

    /// The hosts that a tenant's sinks may contact. Nodes are always excluded, even within an allowed range.
    pub(super) fn sink_host_filter(&self, tenant: &Name) -> HostFilter {
        let (egress, nodes) = (self.images.tenant_egress(tenant), self.tenancy.addresses_of_nodes());
        Arc::new(move |host| {
            egress.allows(host) && !host.parse::<IpAddr>().is_ok_and(|it| nodes.contains(&it.to_canonical()))
        })
    }

    /// Decrypts a sink's delivery target. A sink created by a tenant is limited to the hosts that the tenant may reach.
    pub(super) fn sink_target(&self, record: &SinkRecord) -> std::result::Result<Target, TargetError> {
        // A CA rotation encrypts the address again without a new revision, so a running task's record can be outdated.
        let current = self.cluster.ledger().read(|state| state.sink(&record.key));
        let record = current.as_ref().filter(|it| it.revision == record.revision).unwrap_or(record);
        let sink = record.sink();
        let plain = self.cluster.ledger().read(|state| decrypt_policy(state, &sink_label(&record.key), &sink.sealed));
        let plain = plain.ok().flatten().ok_or(TargetError::Undecryptable)?;
        let (secret, address) = plain.split_at_checked(32).ok_or(TargetError::Damaged)?;

        Ok(Target {
            address: Address::parse(&String::from_utf8_lossy(address), Some(&sink.format))?,
            secret: secret.to_vec(),
            cluster: self.cluster.id().to_string(),
            now_ms: self.cluster.now_ms(),
            host_filter: record
                .set_by
                .as_ref()
                .and(record.key.tenant.as_ref())
                .map(|tenant| self.sink_host_filter(tenant)),
        })
    }

    /// Makes one delivery attempt.
    pub(super) async fn send_to_sink(&self, record: &SinkRecord, messages: &[Message]) -> Delivery {
        match self.sink_target(record) {
            Ok(target) => self.sink_transport.send(&target, messages).await,
            Err(error) => Delivery { error: Some(error.to_string()), ..Delivery::default() },
        }
    }
}

/// Sends all messages, retrying indefinitely. After each attempt, calls `report` with the number of messages finished
/// so far and the attempt's outcome.
pub(super) async fn deliver(
    telemetry: &Telemetry,
    record: &SinkRecord,
    messages: &[Message],
    mut report: impl FnMut(usize, &Delivery),
) {
    let (mut done, mut backoff) = (0, BACKOFF);
    while done < messages.len() {
        let batch = &messages[done..messages.len().min(done + BATCH_MAX)];
        // Send a `sink test` message in its own batch, so that a drop can be attributed to it.
        let length = batch.iter().position(Message::is_test).map_or(batch.len(), |at| at.max(1));
        let delivery = telemetry.send_to_sink(record, &batch[..length]).await;
        done += delivery.done;
        if delivery.done > 0 {
            backoff.reset();
        }
        report(done, &delivery);
        if delivery.error.is_some() {
            sleep(backoff.advance().max(delivery.retry_after)).await;
        }
    }
}
