//! A copy's end of one connection.

use std::sync::Arc;

use fabric::model::Fallback;

use super::{ACK_BYTES, Reply, Request};
use crate::block::{BlockBuffer, REGION_BLOCKS};
use crate::change::{Blocks, Change};
use crate::store::{Claim, Store, StoreError};

const DIGESTS_PER_REPLY: u64 = 8_192;

#[derive(Debug)]
pub struct Receiver {
    store: Arc<Store>,
    claim: Option<Claim>,
    received_bytes: u64,
    acknowledged_bytes: u64,
}

impl Receiver {
    pub fn new(store: Arc<Store>) -> Self {
        Receiver { store, claim: None, received_bytes: 0, acknowledged_bytes: 0 }
    }

    /// Runs a request, and passes its replies to `send`. After an error, the connection must be closed.
    pub fn handle(&mut self, request: Request, send: &mut dyn FnMut(Reply)) -> Result<(), StoreError> {
        self.run(request, send).inspect_err(|error| {
            self.claim = None;
            send(Reply::Failed(fabric::human::with_causes(error)));
        })
    }

    fn run(&mut self, request: Request, send: &mut dyn FnMut(Reply)) -> Result<(), StoreError> {
        let claim = match request {
            Request::Hello { version, .. } => *self.claim.insert(self.store.claim(version)?),
            _ => self.claim.ok_or(StoreError::Superseded)?,
        };
        match request {
            Request::Hello { fallback, .. } => self.greet(claim, fallback, send)?,
            // Recovery would take such a record for the end of the log.
            Request::Change(Change::Write { first, blocks }) if !blocks.is_intact() => {
                return Err(StoreError::Corrupt { block: first });
            }
            Request::Change(change) => {
                if !self.has_intact(&change) {
                    self.store.append(claim, &change)?;
                }
                self.received_bytes += change.cost_bytes();
                if self.received_bytes - self.acknowledged_bytes >= ACK_BYTES {
                    self.acknowledged_bytes = self.received_bytes;
                    send(Reply::Received(self.received_bytes));
                }
            }
            Request::Flush(changes) => {
                self.store.sync()?;
                self.store.check_claim(claim)?;
                send(Reply::Flushed(changes));
            }
            Request::Compare { region, verify } => {
                let mut checksums = self.store.checksums(region)?;
                for block in if verify { self.store.find_corrupt(region)? } else { Vec::new() } {
                    checksums[(block % REGION_BLOCKS) as usize] ^= 1;
                }
                send(Reply::Checksums { region, checksums });
            }
            Request::Fetch { id, block } => {
                let mut data = BlockBuffer::new(1);
                let content = match self.store.read(block, &mut data) {
                    Err(StoreError::Corrupt { .. }) => None,
                    checksums => Some(Blocks::with_checksums(&checksums?, &data)),
                };
                // Another primary may have replaced the block.
                self.store.check_claim(claim)?;
                send(Reply::Fetched { id, content });
            }
            Request::Admitted => self.store.keep_fallback(claim, None)?,
        }
        Ok(())
    }

    /// Whether the change would replace the very content that the primary has lost.
    fn has_intact(&self, change: &Change) -> bool {
        let Change::Corrupt { block, checksum } = *change else { return false };
        self.store.read(block, &mut BlockBuffer::new(1)).is_ok_and(|found| found == [checksum])
    }

    fn greet(&self, claim: Claim, fallback: Option<Fallback>, send: &mut dyn FnMut(Reply)) -> Result<(), StoreError> {
        let store = &self.store;
        store.keep_fallback(claim, fallback.filter(|it| it.store == store.id()).map(|it| it.version))?;
        // Regions with logged changes have no digest.
        store.checkpoint()?;
        let blocks = store.blocks();
        send(Reply::Welcome { store: store.id(), blocks });
        let regions = blocks.div_ceil(REGION_BLOCKS);
        for first in (0..regions).step_by(DIGESTS_PER_REPLY as usize) {
            send(Reply::Digests((first..regions.min(first + DIGESTS_PER_REPLY)).map(|it| store.digest(it)).collect()));
        }
        Ok(())
    }
}
