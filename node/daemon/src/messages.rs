//! Feeds the decoders of all messages between nodes with bytes that a hostile peer could send.

use fabric::ids::MachineId;
use fabric::wire::{self, Record};
use proptest::prelude::*;
use smartnode_machines::data_age::DataAgesV1;
use smartnode_machines::disks::{DeleteAskV1, DisksV1, RestoreAskV1};
use smartnode_machines::moving::destination::{SurveyAnswerV1, SurveyAskV1};
use smartnode_machines::moving::driver::{MoveAskV1, MoveNewsV1};
use smartnode_machines::moving::live::MemoryAskV1;
use smartnode_machines::moving::marker::MarkersV1;
use smartnode_machines::operations::elsewhere::{OperationAnswerV1, OperationAskV1};
use smartnode_machines::secrets::{OpenAskV1, SealAskV1, SealedV1};
use smartnode_machines::sessions;
use smartnode_machines::volumes::backup::elsewhere::{BackupAskV1, BackupNewsV1};
use smartnode_machines::volumes::backup::secrets::{PlaceAnswerV1, PlaceAskV1};
use smartnode_machines::volumes::carry::{CarriedV1, CarryAskV1};
use smartnode_machines::volumes::copier::CopyAskV1;
use smartnode_machines::volumes::holders::{HoldersAnswerV1, HoldersAskV1, HoldersAskV2};
use smartnode_machines::volumes::kept::{KeptAnswerV1, KeptRecordRequestV1, RemoveKeptAskV1};
use smartnode_machines::volumes::leaving::HomesAskV1;
use smartnode_machines::volumes::outside::{FolderAnswerV1, FolderAskV1};
use smartnode_machines::volumes::seen::{VolumesAnswerV1, VolumesAnswerV2, VolumesAskV1, VolumesAskV2};
use smartnode_machines::volumes::wanting::WantingAskV1;
use smartnode_member::asks::*;
use smartnode_member::clones::{LifeV1, SightV1, SignedLifeV1};
use smartnode_settings::dir::ClusterFileV1;
use smartnode_storage::images::image::ImageV2;
use smartnode_storage::images::manifest::{ImageAskV1, ImageManifestV1, ImageWantV1};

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
    feed!(StatusAskV1, StatusAnswerV1, TombstonesV1, IssueAskV1, IssueAnswerV1, ExecAskV1, LogsAskV1, LogLineV1);
    feed!(
        smartnode_backend::chunks::UploadedChunkV1,
        ConnectAskV1,
        ConnectAskV2,
        BuryAskV1,
        MoveAskV1,
        MoveNewsV1,
        MemoryAskV1,
        MarkersV1,
        ClusterFileV1,
        ImageAskV1,
        ImageManifestV1,
        ImageV2,
        ImageWantV1,
        RoomAskV1,
        NamedAskV1,
        NamedAnswerV1,
        NetworkAskV1,
        NetworkAnswerV1,
        DisksV1,
        DataAgesV1,
        RestoreAskV1,
        DeleteAskV1
    );
    feed!(LifeV1, SignedLifeV1, SightV1);
    feed!(sessions::SessionAskV1, sessions::logs::LogAskV1, smartnode_runtime::log::PartV1);
    feed!(SurveyAskV1, SurveyAnswerV1, OperationAskV1, OperationAnswerV1);
    feed!(smartnode_traffic::kv::StoreAskV1, smartnode_kv::ask::AnswerV1);
    feed!(smartnode_member::cold_start::BootingNodesV1);
    feed!(CarryAskV1, CarriedV1, HomesAskV1, KeptAnswerV1, RemoveKeptAskV1, KeptRecordRequestV1);
    feed!(CopyAskV1, VolumesAskV1, VolumesAnswerV1, HoldersAskV1, HoldersAnswerV1);
    feed!(smartnode_machines::volumes::sizes::SizeAskV1, smartnode_machines::volumes::sizes::SizeAnswerV1);
    feed!(smartnode_backend::history::HistoryAskV1, smartnode_backend::history::HistoryAnswerV1);
    feed!(smartnode_backend::denials::DenialsRequestV1, smartnode_backend::denials::DenialsResponseV1);
    feed!(FolderAskV1, FolderAnswerV1);
    feed!(smartnode_backend::usage::UnsentUsageV1, smartnode_machines::logs::keep::KeepLogsV1);
    feed!(smartnode_storage::logs::LogQueryV1, smartnode_storage::logs::FoundV1);
    feed!(smartnode_traffic::door::knocks::KnockAskV1, smartnode_traffic::door::knocks::KnockAnswerV1);
    feed!(smartnode_traffic::publish::taken::TakenAskV1, smartnode_traffic::publish::taken::TakenAnswerV1);
    feed!(VolumesAskV2, VolumesAnswerV2, HoldersAskV2, WantingAskV1);
    feed!(BackupAskV1, BackupNewsV1, PlaceAskV1, PlaceAnswerV1);
    feed!(OpenAskV1, SealAskV1, SealedV1, smartnode_runtime::SecretFiles);
    feed!(
        smartnode_traffic::door::rates::RatesV1,
        smartnode_traffic::door::waking::WakeAskV1,
        smartnode_member::clock::ClockAnswerV1
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn no_bytes_panic(body in proptest::collection::vec(any::<u8>(), 0..300)) {
        feed_all(&body);
    }

    /// Small changes of a valid message get further than noise does.
    #[test]
    fn no_changed_message_panics(at in any::<prop::sample::Index>(), bits in 1u8..) {
        let valid = ExecAskV1 { machine: MachineId([3; 16]), argv: vec!["a".into(), "long".repeat(9)], stdin: true };
        let mut body = wire::encode(&valid)[wire::HEADER_BYTES..].to_vec();
        let at = at.index(body.len());
        body[at] ^= bits;
        feed_all(&body);
    }
}
