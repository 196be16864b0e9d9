//! Messages with large values, which travel on streams of the bulk connection so that they never delay Raft.
//!
//! The receiver reserves memory before it accepts a stream. Each message is preceded by its length, and a response also
//! by a byte that distinguishes it from a refusal.

use std::io;

use fabric::wire::{self, Record};
use fabric::{Code, ConnectionClass, NodeId, Refusal, RpcKind, StreamRequest, human};
use smartnode_cluster::{Cluster, decode_message};
use smartnode_kv::Reservation;
use smartnode_kv::limits::{LARGE_MESSAGE_BYTES_MAX, LARGE_TRANSFER_TIMEOUT, VALUE_BYTES_MAX};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

const RESPONSE: u8 = 0;
const REFUSAL: u8 = 1;
/// The allowance for a message besides the reserved value.
const OVERHEAD_BYTES: usize = LARGE_MESSAGE_BYTES_MAX - VALUE_BYTES_MAX;

async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    stream.write_u32_le(message.len() as u32).await?;
    stream.write_all(message).await?;
    stream.shutdown().await
}

async fn read_message(stream: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> io::Result<Vec<u8>> {
    let length = stream.read_u32_le().await? as usize;
    if length > bytes_max {
        return Err(io::Error::other(format!("a message of {length} bytes exceeds the limit of {bytes_max} bytes")));
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Sends one message, and returns the response. `Code::NotReady` means that another node may succeed.
pub(crate) async fn call(
    cluster: &Cluster,
    (node, kind): (NodeId, RpcKind),
    header: &(impl Record + Sync),
    message: &[u8],
) -> Result<Vec<u8>, Refusal> {
    let failed = |cause: String| Refusal::new(Code::NotReady, format!("failed to transfer a large value: {cause}"));
    let opened = cluster.open_stream(node, ConnectionClass::Bulk, kind, wire::encode(header), LARGE_TRANSFER_TIMEOUT);
    let mut stream = opened.await.map_err(|refusal| match refusal.code {
        Code::Denied | Code::NotFound => refusal,
        _ => failed(refusal.message),
    })?;
    let exchange = async {
        write_message(&mut stream, message).await?;
        io::Result::Ok((stream.read_u8().await?, read_message(&mut stream, LARGE_MESSAGE_BYTES_MAX).await?))
    };
    match timeout(LARGE_TRANSFER_TIMEOUT, exchange).await {
        Ok(Ok((RESPONSE, response))) => Ok(response),
        Ok(Ok((_, refusal))) => Err(cluster.with_node_names(decode_message(&refusal)?)),
        Ok(Err(error)) => Err(failed(error.to_string())),
        Err(_) => Err(failed(format!("timed out after {}", human::duration(LARGE_TRANSFER_TIMEOUT)))),
    }
}

/// Serves one [`call`] within a reservation.
pub(crate) async fn serve<F: Future<Output = Result<Vec<u8>, Refusal>>>(
    request: StreamRequest,
    reservation: Reservation,
    handle: impl FnOnce(Vec<u8>) -> F,
) {
    let exchange = async {
        let mut stream = request.accept().await?;
        let message = read_message(&mut stream, reservation.bytes_max() + OVERHEAD_BYTES).await?;
        let (status, response) = match handle(message).await {
            Ok(response) => (RESPONSE, response),
            Err(refusal) => (REFUSAL, wire::encode(&refusal)),
        };
        stream.write_u8(status).await?;
        write_message(&mut stream, &response).await
    };
    if let Ok(Err(error)) = timeout(LARGE_TRANSFER_TIMEOUT, exchange).await {
        tracing::debug!(%error, "failed to transfer a large key-value entry");
    }
}
