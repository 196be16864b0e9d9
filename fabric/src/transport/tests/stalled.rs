//! Streams to published ports whose readers stall.

use futures_util::FutureExt;

use super::*;

async fn open(from: &Node, to: &Node, kind: RpcKind) -> Stream {
    from.transport.open_stream(to.id(), ConnectionClass::Published, kind, vec![], deadline()).await.unwrap()
}

async fn expect_echo(from: &Node, to: &Node, length: usize) {
    let Stream { mut reader, mut writer } = open(from, to, PIPE).await;
    let (sent, mut received) = (vec![7u8; length], Vec::new());
    let send = async {
        writer.write_all(&sent).await?;
        writer.shutdown().await
    };
    let echo = async { tokio::try_join!(send, reader.read_to_end(&mut received)) };
    tokio::time::timeout(deadline(), echo).await.unwrap().unwrap();
    assert!(received.starts_with(&sent));
}

#[tokio::test]
async fn stalled_streams_hold_little_data_and_block_no_others() {
    let (a, b) = Cluster::new().pair();
    expect_echo(&a, &b, 1).await;
    let (mut stalled, chunk) = (Vec::new(), vec![0u8; 1 << 20]);
    for _ in 0..32 {
        let (mut stream, mut unread) = (open(&a, &b, SILENT).await, 0);
        while let Some(written) = stream.write(&chunk).now_or_never() {
            unread += written.unwrap();
        }
        assert_eq!(unread, 64 << 10);
        stalled.push(stream);
    }
    expect_echo(&a, &b, 3 << 20).await;

    // The handler drops its stream when this reader closes.
    let Stream { reader, mut writer } = stalled.pop().unwrap();
    drop(reader);
    tokio::time::timeout(deadline(), writer.write(&chunk)).await.unwrap().unwrap_err();
}
