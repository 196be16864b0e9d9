//! A copy on this host.

use std::io::{self, BufRead, BufWriter, Write};
use std::sync::Arc;

use super::checkpointer::Checkpointer;
use crate::frame::Frame;
use crate::replication::{Receiver, Reply, Request};
use crate::store::{Store, StoreError};

/// Dropping it drains the log and releases the files.
#[derive(Debug)]
pub struct CopyStore {
    store: Arc<Store>,
    checkpointer: Checkpointer,
}

impl CopyStore {
    pub fn new(store: Store) -> io::Result<Self> {
        let store = Arc::new(store);
        Ok(CopyStore { checkpointer: Checkpointer::start(store.clone())?, store })
    }

    /// Serves a connection until it ends, or a newer one replaces it.
    pub fn receive(&self, mut from: impl BufRead, to: impl Write) -> Result<(), StoreError> {
        let (mut receiver, mut to) = (Receiver::new(self.store.clone()), BufWriter::new(to));
        while let Some(frame) = Frame::read(&mut from)? {
            let (request, mut sent) = (Request::from_frame(frame).map_err(io::Error::from)?, Ok(()));
            let handled = receiver.handle(request, &mut |reply: Reply| {
                if sent.is_ok() {
                    sent = reply.to_frame().write(&mut to).and_then(|()| to.flush());
                }
            });
            handled.and(sent.map_err(StoreError::from))?;
            self.checkpointer.wake_if_due();
        }
        Ok(())
    }
}
