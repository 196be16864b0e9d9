//! Feeds the decoders of all messages between nodes with bytes that a hostile peer could send.

use fabric::ids::MachineId;
use fabric::wire::{self, Record};
use proptest::prelude::*;
use smartnode_machines::data_age::DataAgesV1;
use smartnode_machines::disks::{DeleteRequestV1, DisksV1, RestoreRequestV1};
use smartnode_machines::migration::destination::{EstimateRequestV1, EstimateResponseV1};
use smartnode_machines::migration::driver::{MoveProgressV1, MoveRequestV1};
use smartnode_machines::migration::live::MemoryRequestV1;
use smartnode_machines::migration::marker::MarkersV1;
use smartnode_machines::operations::remote::{OperationRequestV1, OperationResponseV1};
use smartnode_machines::secrets::{OpenRequestV1, SealRequestV1, SealedV1};
use smartnode_machines::sessions;
use smartnode_machines::volumes::backup::remote::{BackupProgressV1, BackupRequestV1};
use smartnode_machines::volumes::backup::secrets::{TargetRequestV1, TargetResponseV1};
use smartnode_machines::volumes::copier::CopyRequestV1;
use smartnode_machines::volumes::degraded::DegradedRequestV1;
use smartnode_machines::volumes::evacuation::VolumeTargetsRequestV1;
use smartnode_machines::volumes::external::{FolderRequestV1, FolderResponseV1};
use smartnode_machines::volumes::holders::{HoldersRequestV1, HoldersRequestV2, HoldersResponseV1};
use smartnode_machines::volumes::retained::{ListRetainedResponseV1, RemoveRetainedRequestV1, RetainedRecordRequestV1};
use smartnode_machines::volumes::status::{VolumesRequestV1, VolumesRequestV2, VolumesResponseV1, VolumesResponseV2};
use smartnode_machines::volumes::volume_move::{VolumeMoveRequestV1, VolumeMoveResponseV1};
use smartnode_member::clones::{IncarnationV1, ProbeResponseV1, SignedIncarnationV1};
use smartnode_member::rpc::*;
use smartnode_settings::dir::ClusterFileV1;
use smartnode_storage::images::image::ImageV2;
use smartnode_storage::images::manifest::{ChunkRequestV1, ImageManifestV1, ImageRequestV1};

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

fn feed_all(body: &[u8]) {
    macro_rules! feed {
        ($($record:ty),+ $(,)?) => { $( let _ = read::<$record>(&framed::<$record>(body)); )+ };
    }
    feed!(smartnode_member::rotation::InstallCaV1);
    feed!(
        StatusRequestV1,
        StatusResponseV1,
        TombstonesV1,
        IssueRequestV1,
        IssueResponseV1,
        ExecRequestV1,
        LogsRequestV1,
        LogLineV1
    );
    feed!(
        smartnode_backend::chunks::UploadedChunkV1,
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
        NetworkRequestV1,
        NetworkResponseV1,
        DisksV1,
        DataAgesV1,
        RestoreRequestV1,
        DeleteRequestV1
    );
    feed!(IncarnationV1, SignedIncarnationV1, ProbeResponseV1);
    feed!(sessions::SessionRequestV1, sessions::logs::LogRequestV1, smartnode_runtime::log::LogChunkV1);
    feed!(EstimateRequestV1, EstimateResponseV1, OperationRequestV1, OperationResponseV1);
    feed!(smartnode_traffic::kv::StoreRequestV1, smartnode_kv::request::KvResponseV1);
    feed!(smartnode_member::cold_start::BootingNodesV1);
    feed!(
        VolumeMoveRequestV1,
        VolumeMoveResponseV1,
        VolumeTargetsRequestV1,
        ListRetainedResponseV1,
        RemoveRetainedRequestV1,
        RetainedRecordRequestV1
    );
    feed!(CopyRequestV1, VolumesRequestV1, VolumesResponseV1, HoldersRequestV1, HoldersResponseV1);
    feed!(smartnode_machines::volumes::sizes::SizeRequestV1, smartnode_machines::volumes::sizes::SizeResponseV1);
    feed!(smartnode_backend::history::HistoryRequestV1, smartnode_backend::history::HistoryResponseV1);
    feed!(smartnode_backend::denials::DenialsRequestV1, smartnode_backend::denials::DenialsResponseV1);
    feed!(FolderRequestV1, FolderResponseV1);
    feed!(smartnode_backend::usage::UnsentUsageV1, smartnode_machines::logs::retention::RetainLogsRequestV1);
    feed!(smartnode_storage::logs::LogQueryV1, smartnode_storage::logs::LogMatchesV1);
    feed!(smartnode_traffic::ingress::auth::AuthCheckRequestV1, smartnode_traffic::ingress::auth::AuthCheckResponseV1);
    feed!(
        smartnode_traffic::publish::conflicts::PortConflictRequestV1,
        smartnode_traffic::publish::conflicts::PortConflictResponseV1
    );
    feed!(VolumesRequestV2, VolumesResponseV2, HoldersRequestV2, DegradedRequestV1);
    feed!(BackupRequestV1, BackupProgressV1, TargetRequestV1, TargetResponseV1);
    feed!(OpenRequestV1, SealRequestV1, SealedV1, smartnode_runtime::SecretFiles);
    feed!(
        smartnode_traffic::ingress::rates::RatesV1,
        smartnode_traffic::ingress::waking::WakeRequestV1,
        smartnode_member::clock::ClockResponseV1
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn random_bytes_do_not_panic(body in proptest::collection::vec(any::<u8>(), 0..300)) {
        feed_all(&body);
    }

    /// Mutations of a valid message reach deeper into the decoders than random bytes.
    #[test]
    fn mutated_message_does_not_panic(at in any::<prop::sample::Index>(), bits in 1u8..) {
        let valid = ExecRequestV1 { machine: MachineId([3; 16]), argv: vec!["a".into(), "long".repeat(9)], stdin: true };
        let mut body = wire::encode(&valid)[wire::HEADER_BYTES..].to_vec();
        let at = at.index(body.len());
        body[at] ^= bits;
        feed_all(&body);
    }
}
