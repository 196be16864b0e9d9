//! Registers the ledger's RPC handlers.

use std::future::Future;
use std::sync::{Arc, OnceLock, Weak};

use fabric::{Code, Peer, Refusal, RpcKind, RpcRouter, wire};

use super::Inner;
use super::messages::{
    CHECK_LEASE, DELTA_PAGE, FORWARD, PAGE, READ_INDEX, RELAY, RELAY_READ_INDEX, RELAY_RENEW, RENEW, TIME,
};
use super::recovery::LOG_POSITION;
use crate::network::{APPEND, AppendResult, PRE_VOTE, SNAPSHOT, TRANSFER, VOTE};

type LedgerSlot = Arc<OnceLock<Weak<Inner>>>;

fn add_handler<F, Fut>(router: &mut RpcRouter, slot: &LedgerSlot, kind: RpcKind, serve: F)
where
    F: Fn(Arc<Inner>, Peer, Vec<u8>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Result<Vec<u8>, Refusal>> + Send,
{
    let slot = slot.clone();
    router.on(kind, move |peer, body| {
        let ledger = slot.get().and_then(Weak::upgrade);
        let serve = serve.clone();
        async move {
            match ledger {
                Some(ledger) => match ledger.halt_reason() {
                    // A halted ledger cannot serve any request. Fail fast instead of letting peers time out.
                    Some(reason) => {
                        Err(Refusal::new(Code::Halted, format!("the ledger on this node has stopped: {reason}")))
                    }
                    None => serve(ledger, peer, body).await,
                },
                None => Err(Refusal::new(Code::NotStarted, "the ledger on this node has not started yet")),
            }
        }
    });
}

pub(super) fn register(router: &mut RpcRouter, slot: &LedgerSlot) {
    add_handler(router, slot, APPEND, |ledger, peer, body| async move {
        let AppendResult { response, from_leader, committed } = ledger.server.handle_append(peer, &body).await?;
        if from_leader {
            ledger.record_leader_contact(peer.id);
            committed.into_iter().for_each(|index| ledger.record_heartbeat(index));
        }
        Ok(response)
    });
    add_handler(
        router,
        slot,
        VOTE,
        |ledger, peer, body| async move { ledger.server.handle_vote(peer, &body, false).await },
    );
    add_handler(router, slot, PRE_VOTE, |ledger, peer, body| async move {
        ledger.server.handle_vote(peer, &body, true).await
    });
    add_handler(router, slot, SNAPSHOT, |ledger, peer, body| async move {
        ledger.server.handle_snapshot_part(peer, &body).await
    });
    add_handler(router, slot, TRANSFER, |ledger, peer, body| async move {
        ledger.server.handle_transfer(peer, &body).await
    });
    add_handler(router, slot, FORWARD, |ledger, peer, body| async move { ledger.serve_forward(peer, &body).await });
    add_handler(
        router,
        slot,
        READ_INDEX,
        |ledger, peer, body| async move { ledger.serve_read_index(peer, &body).await },
    );
    add_handler(router, slot, RELAY, |ledger, peer, body| async move { ledger.serve_relay(peer, &body).await });
    add_handler(router, slot, RELAY_READ_INDEX, |ledger, _, body| async move {
        ledger.serve_relayed_read_index(&body).await
    });
    add_handler(router, slot, RENEW, |ledger, peer, body| async move { ledger.serve_renew(peer, &body).await });
    add_handler(router, slot, RELAY_RENEW, |ledger, peer, body| async move {
        ledger.serve_relayed_renew(peer, &body).await
    });
    add_handler(router, slot, CHECK_LEASE, |ledger, _, body| async move { ledger.serve_check_lease(&body).await });
    add_handler(router, slot, PAGE, |ledger, peer, body| async move {
        Ok(wire::encode(&ledger.serve_page(peer, &body).await?))
    });
    add_handler(
        router,
        slot,
        DELTA_PAGE,
        |ledger, peer, body| async move { ledger.serve_delta_page(peer, &body).await },
    );
    add_handler(router, slot, TIME, |ledger, _, _| async move { Ok(ledger.serve_time()) });
    add_handler(router, slot, LOG_POSITION, |ledger, peer, body| async move { ledger.serve_log_position(peer, &body) });
}
