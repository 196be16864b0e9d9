//! Tests of cloned daemons that share one identity, and of nodes that change their address.

use super::*;

#[tokio::test]
async fn unpooled_call_reaches_a_clone_without_disturbing_connections() {
    let cluster = Cluster::new();
    let (a, b) = cluster.pair();
    a.echo(&b, b"x").await.unwrap();
    let early = a.transport.call_at(b.id(), b.addr(), ECHO, b"x", 5 * SECOND).await;
    assert!(matches!(early, Err(CallError::Refused(ref refusal)) if refusal.code == Code::NotReady), "{early:?}");
    let mut router = RpcRouter::default();
    serve_test_requests(&mut router, Arc::default());
    b.transport.set_unpooled_router(router);

    let twin = cluster.start(b.key.clone(), loopback(), Duration::ZERO);
    assert_eq!(twin.id(), b.id());
    let result = twin.transport.call_at(b.id(), b.addr(), ECHO, b"who is there?", deadline()).await;
    assert_eq!(result.unwrap(), b"who is there?");
    let wrong = twin.transport.call_at(a.id(), b.addr(), ECHO, b"x", 5 * SECOND).await;
    assert!(matches!(wrong, Err(CallError::Unreachable { .. })), "{wrong:?}");
    assert_eq!((a.links_to(&b), b.links_to(&a)), (1, 1));
}

#[tokio::test]
async fn relocated_peer_is_dialed_at_its_new_address() {
    let cluster = Cluster::new();
    let (a, b) = cluster.pair();
    a.echo(&b, b"x").await.unwrap();
    let moved = cluster.start(b.key.clone(), loopback(), Duration::ZERO);
    a.transport.relocate(b.id(), moved.addr());
    assert_eq!(a.echo(&b, b"there?").await.unwrap(), b"there?");
    assert_eq!((b.echo_count.load(Ordering::Relaxed), moved.echo_count.load(Ordering::Relaxed)), (1, 1));
    moved.transport.close_inbound();
    eventually("what others have dialled ends", || a.links_to(&moved) == 0).await;
}
