//! Cluster backups: everything needed to restore a cluster, as framed records in this order:
//!
//! 1. `BackupHeader`: the cluster, the time, and the oldest version that can read the backup.
//! 2. A ledger snapshot (`raft_store::snapshot`), including the CA's private key.
//! 3. For each image: a `BackupChunk` per chunk not yet included, then the image record.
//! 4. `BackupEntries` with the merge store: bills, sink queues and alert state.
//! 5. `Push` records with key-value data, then `BackupStores`, which reports any gaps.
//! 6. `BackupEnd`: the number and digest of the preceding frames.
//!
//! The node streams a backup to the client, which encrypts it. [`targets`] stores backups in the same directories and
//! buckets as volume backups. A backup contains no machine disks and no node-local state.

pub mod audit;
mod omissions;
pub mod rebuild;
pub mod targets;
mod warnings;

use std::collections::BTreeSet;
use std::io::{self, Read};

use fabric::extension::{Extensible, ExtensionV1};
use fabric::limits::CHUNK_BYTES;
use fabric::model::Name;
use fabric::wire::{self, HEADER_BYTES, Record, WireError};
use fabric::{ClusterId, Digest, records};
use raft_store::limits::{FEATURE_LEVEL, feature_level_of};
use raft_store::snapshot::{Reader, SnapshotEnd, SnapshotError};
use raft_store::state::{Settings, State};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_image_store::images::manifest::ImageManifestV1;
use smartnode_image_store::images::{Image, ImageError};
use smartnode_kv::limits::VALUE_BYTES_MAX;
use smartnode_kv::{PushV1, ValuePartV1, parse_store_id};
use smartnode_settings::VERSION;
use smartnode_settings::error::{CliError, Exit};
use thiserror::Error;

pub use self::omissions::{OmissionScanner, list_names};
pub use self::warnings::RestoreScope;

/// The first frame of a backup.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BackupHeaderV1 {
    pub cluster: ClusterId,
    /// Lowest version of smartnode that can read the backup.
    pub readable_by: String,
    /// Creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// The node that created the backup.
    pub node: Name,
    pub epoch: u64,
    /// Raft's term.
    pub term: u64,
    /// Index of the last included log entry.
    pub index: u64,
    /// Whether a majority of voters confirmed that the ledger snapshot was up to date. If false, the snapshot may lack
    /// recent changes.
    pub is_current: bool,
    /// Whether image content was requested.
    pub includes_images: bool,
}
pub type BackupHeader = BackupHeaderV1;

/// One chunk of an image.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BackupChunkV1 {
    /// At most `CHUNK_BYTES`. The image's manifest refers to the chunk by its digest.
    pub data: Vec<u8>,
}
pub type BackupChunk = BackupChunkV1;

/// The end of a backup. Without it, the backup is incomplete.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BackupEndV1 {
    /// Number of frames before this one.
    pub frame_count: u64,
    /// blake3 of the preceding frames, concatenated.
    pub digest: Digest,
    /// Requested images whose files no node could provide.
    pub missing_images: Vec<Digest>,
}
pub type BackupEnd = BackupEndV1;

/// A trailer that follows the key-value store data, if the backup has any.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupStoresV1 {
    /// Why some or all key-value data is missing. `None` if the data is complete.
    pub problem: Option<String>,
}
pub type BackupStores = BackupStoresV1;

/// An entry of the merge store.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BackupEntryV1 {
    pub key: String,
    pub version: u64,
    pub expires_ms: u64,
    pub value: Vec<u8>,
}

/// A page of the merge store.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BackupEntriesV1(pub Vec<BackupEntryV1>);

records!(BackupEntriesV1 = (792, 1));
records!(BackupHeaderV1 = (410, 1), BackupChunkV1 = (411, 1), BackupEndV1 = (412, 1), BackupStoresV1 = (413, 1));

/// Why a backup cannot be used.
#[derive(Debug, Error)]
pub enum BackupError {
    /// The backup is truncated or fails authentication, or the disk failed.
    #[error("the backup is truncated or corrupt")]
    Unreadable(#[from] io::Error),
    #[error("not a smartnode cluster backup")]
    NotABackup,
    /// A newer version of smartnode wrote the backup.
    #[error("this backup requires {needs} (installed: {VERSION})")]
    Newer {
        /// Which versions can read it.
        needs: String,
    },
    #[error("the backup is corrupt")]
    Frame(#[from] WireError),
    /// The ledger snapshot is incomplete or damaged.
    #[error("the backup contains an invalid ledger snapshot")]
    Ledger(#[from] SnapshotError),
    /// An included image is damaged.
    #[error("the backup contains an invalid image")]
    Image(#[from] ImageError),
    /// Frames are missing or out of order.
    #[error("invalid backup: {0}")]
    Incomplete(&'static str),
}

impl From<BackupError> for CliError {
    fn from(error: BackupError) -> Self {
        let cli_error = CliError::from_error(Exit::Failed, &error);
        match error {
            BackupError::Newer { .. } => cli_error.hint("upgrade smartnode on this host and try again"),
            _ => cli_error,
        }
    }
}

/// Content of a backup, without the files of its images.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    pub header: BackupHeader,
    /// The ledger.
    pub state: State,
    /// Images whose content is included.
    pub images: BTreeSet<Digest>,
    /// Images that no node could provide at backup time.
    pub missing_images: Vec<Digest>,
    /// The included key-value stores, as ids that [`parse_store_id`] splits into tenant and name.
    pub stores: BTreeSet<String>,
    /// Why some store content is missing.
    pub stores_problem: Option<String>,
}

/// A summary of a backup's content.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct BackupSummary {
    pub cluster: ClusterId,
    /// Creation time, in Unix milliseconds.
    pub made_ms: u64,
    /// The node that created the backup.
    pub made_by: String,
    /// Whether a majority of voters confirmed that the ledger snapshot was up to date. If false, the snapshot may lack
    /// recent changes.
    pub current: bool,
    /// The cluster's nodes at backup time.
    pub nodes: Vec<String>,
    /// As `tenant/name`.
    pub machines: Vec<String>,
    /// As `tenant/name`.
    pub images: Vec<String>,
    pub images_without_files: Vec<String>,
    /// Key-value stores, as `tenant/name`.
    pub stores: Vec<String>,
    /// Why some store content is missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stores_problem: Option<String>,
}

impl Backup {
    pub fn summary(&self) -> BackupSummary {
        let Backup { header, state, images, stores, stores_problem, .. } = self;
        let qualified = |tenant: &Name, name: &Name| format!("{tenant}/{name}");
        let without_files = state.images.values().filter(|image| !images.contains(&image.digest));
        BackupSummary {
            cluster: header.cluster,
            made_ms: header.created_ms,
            made_by: header.node.to_string(),
            current: header.is_current,
            nodes: state.nodes.values().map(|node| node.name.to_string()).collect(),
            machines: state.machines.values().map(|machine| qualified(&machine.tenant, &machine.name)).collect(),
            images: state.images.values().map(|image| qualified(&image.tenant, &image.name)).collect(),
            images_without_files: without_files.map(|image| qualified(&image.tenant, &image.name)).collect(),
            stores: stores
                .iter()
                .filter_map(|store| parse_store_id(store))
                .map(|(of, name)| qualified(&of, &name))
                .collect(),
            stores_problem: stores_problem.clone(),
        }
    }
}

/// A part of a backup after the ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupPart {
    /// A chunk of image content.
    Chunk(Vec<u8>),
    /// An image. All of its chunks came before it.
    Image(Box<Image>),
    /// Entries of a key-value store.
    Store(PushV1),
    /// Entries of the merge store.
    Entries(Vec<BackupEntryV1>),
}

/// Reads and verifies a whole backup, and passes each part after the ledger to `on_part`. The caller must not use any
/// part until this returns `Ok`, since the checksum comes last.
pub fn read<E: From<BackupError>>(
    from: &mut dyn Read,
    mut on_part: impl FnMut(BackupPart) -> Result<(), E>,
) -> Result<Backup, E> {
    let mut frames = FrameReader { input: from, count: 0, hash: blake3::Hasher::new() };
    let header = read_header(&frames.read_and_hash()?)?;
    let state = frames.read_state()?;
    let (mut chunks, mut images) = (BTreeSet::new(), BTreeSet::new());
    let (mut stores, mut stores_problem, mut large_value) = (BTreeSet::new(), None, Vec::new());
    loop {
        let frame = frames.read_frame()?;
        match wire::verify(&frame).map_err(BackupError::from)?.0.kind {
            BackupChunkV1::TYPE => {
                let BackupChunk { data } = wire::decode(&frame).map_err(BackupError::from)?;
                if data.len() > CHUNK_BYTES {
                    return Err(BackupError::Incomplete("an image chunk is too large").into());
                }
                chunks.insert(Digest::of(&data));
                on_part(BackupPart::Chunk(data))?;
            }
            // Both versions of the image format use this record type.
            ImageManifestV1::TYPE => {
                let image = Image::decode(&frame).map_err(BackupError::from)?;
                if !image.referenced_chunks().iter().all(|chunk| chunks.contains(chunk)) {
                    return Err(BackupError::Incomplete("an image chunk is missing").into());
                }
                images.insert(Digest::of(&frame));
                on_part(BackupPart::Image(Box::new(image)))?;
            }
            ValuePartV1::TYPE => {
                large_value.extend(wire::decode::<ValuePartV1>(&frame).map_err(BackupError::from)?.bytes);
                if large_value.len() > VALUE_BYTES_MAX {
                    return Err(BackupError::Incomplete("a key-value entry is too large").into());
                }
            }
            PushV1::TYPE => {
                let mut part: PushV1 = wire::decode(&frame).map_err(BackupError::from)?;
                if !part.set_large_value(std::mem::take(&mut large_value)) {
                    return Err(BackupError::Incomplete("a part of a key-value entry is missing").into());
                }
                stores.insert(part.store.clone());
                on_part(BackupPart::Store(part))?;
            }
            BackupEntriesV1::TYPE => {
                let page: BackupEntriesV1 = wire::decode(&frame).map_err(BackupError::from)?;
                on_part(BackupPart::Entries(page.0))?;
            }
            BackupStoresV1::TYPE => {
                let trailer: BackupStores = wire::decode(&frame).map_err(BackupError::from)?;
                stores_problem = trailer.problem;
            }
            _ => {
                let missing = frames.verify_end(&frame)?;
                return Ok(Backup { header, state, images, missing_images: missing, stores, stores_problem });
            }
        }
        frames.add_to_digest(&frame);
    }
}

fn read_header(frame: &[u8]) -> Result<BackupHeader, BackupError> {
    let too_new = |needs: &str| BackupError::Newer { needs: needs.to_owned() };
    let header: BackupHeader = wire::decode(frame).map_err(|error| match error {
        WireError::Protocol(_) | WireError::Type { found_type: BackupHeaderV1::TYPE, .. } => {
            too_new("a newer version of smartnode")
        }
        WireError::Type { .. } => BackupError::NotABackup,
        error => error.into(),
    })?;
    match feature_level_of(&header.readable_by) {
        Some(level) if level <= FEATURE_LEVEL => Ok(header),
        _ => Err(too_new(&format!("smartnode {} or later", header.readable_by))),
    }
}

/// Reads the frames of a backup one by one.
struct FrameReader<'a> {
    input: &'a mut dyn Read,
    count: u64,
    hash: blake3::Hasher,
}

impl FrameReader<'_> {
    fn read_frame(&mut self) -> Result<Vec<u8>, BackupError> {
        let mut head = [0; HEADER_BYTES];
        self.input.read_exact(&mut head)?;
        let length = wire::frame_bytes(&head).map_err(|error| match error {
            WireError::Magic(_) if self.count == 0 => BackupError::NotABackup,
            error => error.into(),
        })?;
        let mut frame = head.to_vec();
        frame.resize(length, 0);
        self.input.read_exact(&mut frame[HEADER_BYTES..])?;
        Ok(frame)
    }

    fn add_to_digest(&mut self, frame: &[u8]) {
        self.count += 1;
        self.hash.update(frame);
    }

    fn read_and_hash(&mut self) -> Result<Vec<u8>, BackupError> {
        let frame = self.read_frame()?;
        self.add_to_digest(&frame);
        Ok(frame)
    }

    fn read_state(&mut self) -> Result<State, BackupError> {
        let mut reader = Reader::default();
        loop {
            let frame = self.read_and_hash()?;
            let is_last = wire::verify(&frame)?.0.kind == SnapshotEnd::TYPE;
            reader.push(&frame)?;
            if is_last {
                return Ok(reader.finish()?);
            }
        }
    }

    /// Checks the frames read so far against the end record. Returns the missing images.
    fn verify_end(&mut self, frame: &[u8]) -> Result<Vec<Digest>, BackupError> {
        let end: BackupEnd = wire::decode(frame)?;
        if (end.frame_count, end.digest.0) != (self.count, *self.hash.finalize().as_bytes()) {
            return Err(BackupError::Incomplete("record count or checksum mismatch"));
        }
        // Read to EOF, which makes the decryptor verify that the file was not truncated.
        match self.input.read(&mut [0])? {
            0 => Ok(end.missing_images),
            _ => Err(BackupError::Incomplete("unexpected trailing data")),
        }
    }
}

/// Splits a streamed backup into frames. Keeps the header, the end record and any warning about missing key-value data.
#[derive(Debug, Default)]
pub struct BackupScanner {
    buffer: Vec<u8>,
    /// Whether the previous frame held the ledger's settings, so that an extension frame belongs to them.
    follows_settings: bool,
    /// The lineage of the cluster, if it has ever been restored.
    pub lineage: Option<String>,
    /// Set once the header has been read.
    pub header: Option<BackupHeader>,
    /// Why some content of key-value stores is missing.
    pub stores_problem: Option<String>,
    /// Set once the end record has been read.
    pub end: Option<BackupEnd>,
}

impl BackupScanner {
    /// Consumes the next chunk, and returns the frames that it completes.
    pub fn push(&mut self, chunk: &[u8]) -> Result<Vec<Vec<u8>>, BackupError> {
        self.buffer.extend_from_slice(chunk);
        let mut frames = Vec::new();
        while let Some(head) = self.buffer.first_chunk::<HEADER_BYTES>() {
            let length = wire::frame_bytes(head)?;
            if self.buffer.len() < length {
                break;
            }
            let frame: Vec<u8> = self.buffer.drain(..length).collect();
            let kind = wire::verify(&frame)?.0.kind;
            match kind {
                ExtensionV1::TYPE if self.follows_settings => {
                    let mut settings = Settings::default();
                    settings.decode_extension(&frame)?;
                    self.lineage = settings.extension.lineages.pop();
                }
                BackupHeaderV1::TYPE => self.header = Some(wire::decode(&frame)?),
                BackupStoresV1::TYPE => self.stores_problem = wire::decode::<BackupStores>(&frame)?.problem,
                BackupEndV1::TYPE => self.end = Some(wire::decode(&frame)?),
                _ => {}
            }
            self.follows_settings = kind == Settings::TYPE;
            frames.push(frame);
        }
        Ok(frames)
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::Tombstone;
    use raft_store::snapshot::{CaKeys, to_records};
    use smartnode_image_store::images::ImageManifest;
    use smartnode_image_store::images::manifest::{ImageEntryV1, ImageKindV1};

    use super::*;

    fn header() -> BackupHeader {
        BackupHeader {
            cluster: ClusterId([7; 16]),
            readable_by: "0.3.0".into(),
            created_ms: 5,
            node: "n1".parse().unwrap(),
            epoch: 1,
            term: 4,
            index: 9,
            is_current: true,
            includes_images: true,
        }
    }

    /// A backup with a non-empty ledger and a one-file image.
    fn sample_backup(header: &BackupHeader) -> (Vec<u8>, State, Digest) {
        let mut state = State::default();
        let removed =
            Tombstone { node: Default::default(), removed_ms: 1, ca: Digest([1; 32]), signature: vec![0; 64] };
        state.tombstones.insert(removed.node, removed);
        let kind = ImageKindV1::File { size: 3, chunks: vec![Digest::of(b"abc")] };
        let entries = vec![ImageEntryV1 { path: "file".into(), kind, mode: 0o644 }];
        let (image, manifest) = ImageManifest { entries, ..ImageManifest::default() }.encode();
        let mut frames = vec![wire::encode(header)];
        frames.extend(to_records(&state, CaKeys::With));
        frames.extend([wire::encode(&BackupChunk { data: b"abc".to_vec() }), manifest]);
        frames.push(wire::encode(&PushV1 { store: "acme.5/shop".into(), entries: vec![] }));
        frames.push(wire::encode(&BackupStores { problem: Some("n2 is away".into()) }));
        let digest = Digest::of(&frames.concat());
        frames.push(wire::encode(&BackupEnd { frame_count: frames.len() as u64, digest, missing_images: vec![] }));
        (frames.concat(), state, image)
    }

    fn read_all(mut bytes: &[u8]) -> Result<(Backup, usize), BackupError> {
        let mut parts = 0;
        let backup = read(&mut bytes, |_| {
            parts += 1;
            Ok::<_, BackupError>(())
        })?;
        Ok((backup, parts))
    }

    #[test]
    fn backup_round_trips() {
        let (bytes, state, image) = sample_backup(&header());
        let (read, parts) = read_all(&bytes).unwrap();
        let contents = read.summary();
        assert_eq!((contents.stores, contents.stores_problem), (vec!["acme/shop".into()], Some("n2 is away".into())));
        assert_eq!((read.header, read.images, parts), (header(), [image].into(), 3));
        assert_eq!(read.state.digest(), state.digest());
        let mut scanner = BackupScanner::default();
        let frames: Vec<u8> = bytes.chunks(33).flat_map(|chunk| scanner.push(chunk).unwrap().concat()).collect();
        assert!(frames == bytes);
        assert_eq!((scanner.header, scanner.end.map(|end| end.missing_images)), (Some(header()), Some(vec![])));
    }

    #[test]
    fn truncated_or_corrupted_backup_is_rejected() {
        let (bytes, ..) = sample_backup(&header());
        for length in (0..bytes.len()).step_by(7).chain([bytes.len() - 1]) {
            assert!(matches!(read_all(&bytes[..length]), Err(BackupError::Unreadable(_))), "{length}");
        }
        let error = read_all(&[&bytes[..], b"x"].concat()).unwrap_err();
        assert!(error.to_string().contains("trailing data"), "{error}");
        for at in (0..bytes.len()).step_by(11) {
            let mut bad = bytes.clone();
            bad[at] ^= 4;
            assert!(read_all(&bad).is_err(), "byte {at}");
        }
    }

    #[test]
    fn newer_format_reports_the_required_version() {
        let later = BackupHeader { readable_by: "0.9.0".into(), ..header() };
        let error = read_all(&sample_backup(&later).0).unwrap_err();
        assert!(error.to_string().contains("smartnode 0.9.0 or later"), "{error}");
        assert!(matches!(
            read_all(b"PK something else that is much longer than a header is"),
            Err(BackupError::NotABackup)
        ));
    }
}
