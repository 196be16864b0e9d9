//! Sinks as the ledger keeps them, and as the post needs them.

use std::net::IpAddr;
use std::sync::Arc;

use fabric::model::Name;
use raft_store::command::PolicyKey;
use raft_store::state::PolicyRecord;
use smartnode_api::backend::Result;
use smartnode_machines::secrets::policies;
use smartnode_outward::Delivery;
use smartnode_outward::address::Address;
use smartnode_outward::forms::Message;
use smartnode_outward::target::{Fence, Target};

use crate::NodeBackend;

/// Identifies a sink in texts.
pub fn about(key: &PolicyKey) -> String {
    raft_store::state::encryption::sink_label(key)
}

impl NodeBackend {
    /// Encrypts the secret and the address of a sink.
    pub(super) fn close_sink(&self, key: &PolicyKey, secret: &[u8; 32], address: &str) -> Result<Vec<u8>> {
        let (plain, entropy) = ([secret, address.as_bytes()].concat(), &*self.context.seams.entropy);
        Ok(self.cluster.ledger.read(|state| policies::close(state, &about(key), plain, entropy))?)
    }

    /// What the sinks of a tenant reach: no node, even in a range that is open to it.
    pub(super) fn fence(&self, tenant: &Name) -> Fence {
        let (reach, nodes) = (self.reach_of_tenant(tenant), self.addresses_of_nodes());
        Arc::new(move |host| {
            reach.allows(host) && !host.parse::<IpAddr>().is_ok_and(|it| nodes.contains(&it.to_canonical()))
        })
    }

    /// A sink as it may be asked now. One that a tenant has made reaches what that tenant reaches.
    pub(super) fn target(&self, record: &PolicyRecord) -> std::result::Result<Target, String> {
        let sink = record.sink().ok_or("it is no sink")?;
        let plain = self.cluster.ledger.read(|state| policies::open(state, &about(&record.key), &sink.sealed));
        let plain = plain.ok().flatten().ok_or("its address cannot be decrypted: make it again")?;
        let (secret, address) = plain.split_at_checked(32).ok_or("its record is damaged: make it again")?;

        Ok(Target {
            address: Address::parse(&String::from_utf8_lossy(address), Some(&sink.format))?,
            secret: secret.to_vec(),
            cluster: self.cluster.id.to_string(),
            now_ms: self.cluster.now_ms(),
            fence: record.by.as_ref().and(record.key.tenant.as_ref()).map(|tenant| self.fence(tenant)),
        })
    }

    /// One attempt: how many messages the sink has confirmed, and why not more.
    pub(super) async fn post(&self, record: &PolicyRecord, messages: &[Message]) -> Delivery {
        match self.target(record) {
            Ok(target) => self.post.send(&target, messages).await,
            Err(why) => Delivery { error: Some(why), ..Delivery::default() },
        }
    }
}
