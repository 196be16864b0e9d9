//! Feeds the decoders of all messages between nodes with bytes that a hostile peer could send.

use fabric::MachineId;
use fabric::wire::{self, Record};
use proptest::prelude::*;
use smartnode_agent::messages::*;
use smartnode_cluster::decode_message;
use smartnode_cluster::messages::*;
use smartnode_data_io::stream::ChunkRequestV1;
use smartnode_deploy::messages::*;
use smartnode_image_store::images::image::ImageV2;
use smartnode_image_store::images::manifest::{ImageManifestV1, ImageRequestV1};
use smartnode_ingress::messages::*;
use smartnode_kv::request::KvResponseV1;
use smartnode_kv::{FetchV1, ValuePartV1};
use smartnode_kv_service::messages::*;
use smartnode_migration::messages::*;
use smartnode_network::messages::*;
use smartnode_secrets::messages::*;
use smartnode_settings::cluster_file::ClusterFileV1;
use smartnode_telemetry::messages::*;
use smartnode_volume_store::{CommitV1, CopyHelloV1, DescribeRequestV1, DescribeResponseV1, SyncOptionsV1};
use smartnode_volumes::messages::*;

/// A frame of type `T` with a valid checksum around any body, as a hostile peer could send it.
fn framed<T: Record>(body: &[u8]) -> Vec<u8> {
    let mut head = wire::MAGIC.to_vec();
    for word in [wire::PROTOCOL, T::TYPE, T::VERSION, 0] {
        head.extend_from_slice(&word.to_le_bytes());
    }
    head.extend_from_slice(&(body.len() as u32).to_le_bytes());
    let sum = *blake3::Hasher::new().update(&head).update(body).finalize().as_bytes();
    [&head[..], &sum, body].concat()
}

fn decode_as_all_types(body: &[u8]) {
    macro_rules! feed {
        ($($record:ty),+ $(,)?) => { $( let _ = decode_message::<$record>(&framed::<$record>(body)); )+ };
    }
    feed!(StatusRequestV1, StatusResponseV1, TombstonesV1, IssueRequestV1, IssueResponseV1);
    feed!(ExecRequestV1);
    feed!(
        UploadedChunkV1,
        ConnectRequestV1,
        ConnectRequestV2,
        RevokeRequestV1,
        MoveRequestV1,
        MoveProgressV1,
        MemoryRequestV1,
        MarkersV1,
        ClusterFileV1,
        ImageRequestV1,
        ImageManifestV1,
        ImageV2,
        ChunkRequestV1,
        FindNodeRequestV1,
        ImageRefsRequestV1,
        ImageRefsResponseV1,
        smartnode_images::messages::RegistryPasswordV1,
        NetworkRequestV1,
        NetworkResponseV1,
        DisksV1,
        DataAgesV1,
        RestoreRequestV1,
        DeleteRequestV1
    );
    feed!(DiskTargetsRequestV1, DiskTargetsV1, DiskTransferV1, DiskCommitV1);
    feed!(IncarnationV1, SignedIncarnationV1, ProbeResponseV1);
    feed!(ProbeRequestV1, UpstreamRequestV1, SessionRequestV1, LogRequestV1, smartnode_runtime::log::LogChunkV1);
    feed!(PassedConnectionV1, ForwardedRequestV1, EvictionRequestV1, EvictionStatusV1);
    feed!(EstimateRequestV1, EstimateResponseV1, OperationRequestV1, OperationResponseV1);
    feed!(StoreRequestV1, ReadResponseV1, KvResponseV1, LargeRequestV1, ReplicaCallV1, FetchV1, ValuePartV1);
    feed!(HandoverRequestV1, HandoverResponseV1, ChunkListV1, HostNeedV1, HostCheckResponseV1);
    feed!(
        VolumeMoveRequestV1,
        VolumeMoveResponseV1,
        VolumeTargetsRequestV1,
        ListRetainedResponseV1,
        RemoveRetainedRequestV1,
        RetainedRecordRequestV1
    );
    feed!(CopyRequestV1, VolumesRequestV1, VolumesResponseV1, HoldersResponseV1);
    feed!(RetainedTargetsRequestV1, RetainedTransferV1, StandbyContentV1, StandbyMoveV1, StandbyVolumesV1);
    feed!(SizeRequestV1, SizeResponseV1, UnusedCopyRequestV1, UnusedCopyResponseV1);
    feed!(HistoryRequestV1, HistoryResponseV1, AuditMessageV1, LogCopyMessageV1, TrafficRequestV1, TrafficResponseV1);
    feed!(DenialsRequestV1, DenialsResponseV1, OutboxRequestV1, OutboxResponseV1, AccessQueryV1, AccessLinesV1);
    feed!(FolderRequestV1, FolderResponseV1, ConfirmSyncV1, TimesRequestV1, TimesResponseV1, BlockStreamRequestV1);
    feed!(StoreMessageV1, UsageMessageV1, UnsentUsageV1, UsageCheckpointV1, RetainLogsRequestV1);
    feed!(smartnode_ingress::access_log::AccessLogPartV1);
    feed!(smartnode_log_store::LogQueryV1, smartnode_log_store::LogMatchesV1);
    feed!(AuthCheckRequestV1, AuthCheckResponseV1, PeerEventsRequestV1, PeerEventsResponseV1);
    feed!(PortConflictRequestV1, PortConflictResponseV1, DhcpLeaseRequestV1, DhcpLeaseResponseV1);
    feed!(VolumesRequestV2, VolumesResponseV2, HoldersRequestV2, DegradedRequestV1, TrimRequestV1, TrimProgressV1);
    feed!(ActivityRequestV1, ActivityResponseV1, VerificationRequestV1, VerificationResponseV1, ByteProgressV1);
    feed!(InstallCaV1, RetainedMoveV1, CopyHelloV1, CommitV1, SyncOptionsV1, DescribeRequestV1, DescribeResponseV1);
    feed!(BackupRequestV1, BackupProgressV1, TargetRequestV1, TargetResponseV1);
    feed!(DecryptRequestV1, EncryptRequestV1, EncryptResponseV1, MatchingVersionsV1, smartnode_runtime::SecretFiles);
    feed!(ErrorRateQueryV1, ErrorRateV1, ResponseReportV1);
    feed!(RatesV1, WakeRequestV1, ClockResponseV1, BootingNodesV1, ConfirmAppliedV1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn random_bytes_do_not_panic(body in proptest::collection::vec(any::<u8>(), 0..300)) {
        decode_as_all_types(&body);
    }

    /// Mutations of a valid message reach deeper into the decoders than random bytes.
    #[test]
    fn mutated_message_does_not_panic(at in any::<prop::sample::Index>(), bits in 1u8..) {
        let valid = ExecRequestV1 { machine: MachineId([3; 16]), argv: vec!["a".into(), "long".repeat(9)], stdin: true };
        let mut body = wire::encode(&valid)[wire::HEADER_BYTES..].to_vec();
        let at = at.index(body.len());
        body[at] ^= bits;
        decode_as_all_types(&body);
    }
}
