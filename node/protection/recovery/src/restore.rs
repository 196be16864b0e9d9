//! Restores a cluster from a backup, with this node as its first member.
//!
//! As in bootstrap, the `cluster` file is written last and is the commit point: after a crash before that, the same
//! command can be rerun. Nothing is written until the whole backup has been read once.

use std::io::Read;
use std::net::SocketAddr;
use std::path::Path;

use fabric::limits::CERTIFICATE_TTL;
use fabric::model::{Capacity, Role};
use fabric::{Credentials, JoinError, NodeKey, Seams, Trust};
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, stream};
use raft_store::ledger::newest_ca;
use raft_store::state::State;
use smartnode_backup_format as backup;
use smartnode_backup_format::{Backup, BackupEntryV1, BackupPart};
use smartnode_cluster::{
    Host, MemberOptions, StoreEntry, StoreRestore, ThisHost, initial_address, lock_data_dir, member_options,
    offered_capacity,
};
use smartnode_image_store::images::Store;
use smartnode_kv::KvRestore;
use smartnode_settings::cluster_file::ClusterFile;
use smartnode_settings::config::NodeOptions;
use smartnode_settings::error::{CliError, Exit};

/// Maximum number of former nodes that are contacted at the same time.
const PROBES_MAX: usize = 64;

/// Opens a backup at its beginning. Called twice, since the backup is read twice.
pub type OpenBackup<'a> = &'a dyn Fn() -> Result<Box<dyn Read>, CliError>;

fn failed(error: impl std::error::Error) -> CliError {
    CliError::from_error(Exit::Failed, &error)
}

/// Initializes the data directory from a backup as the cluster's first node. All former nodes are removed from the
/// cluster.
///
/// # Errors
/// Fails if the directory belongs to a member, the backup is incomplete, or a former node responds and `even_if_alive`
/// is false.
pub fn restore<'a>(
    options: &'a NodeOptions,
    open: OpenBackup<'a>,
    even_if_alive: bool,
    before_writing: &'a dyn Fn(&Backup),
) -> LocalBoxFuture<'a, Result<Backup, CliError>> {
    Box::pin(restore_inner(options, open, even_if_alive, before_writing))
}

async fn restore_inner(
    options: &NodeOptions,
    open: OpenBackup<'_>,
    even_if_alive: bool,
    before_writing: &dyn Fn(&Backup),
) -> Result<Backup, CliError> {
    let data = &options.data_dir;
    let seams = fabric::host_seams(data).map_err(|error| CliError::unusable_path(data, &error))?;
    let _lock = lock_data_dir(data)?;
    if let Some(file) = ClusterFile::load(&*seams.disk).map_err(failed)? {
        let message = format!(
            "data directory {} already belongs to node {} of cluster {}",
            data.display(),
            file.name,
            file.cluster
        );
        return Err(CliError::new(Exit::Conflict, message)
            .hint("move the directory away, or choose another with --data-dir PATH"));
    }
    let local = member_options(options, initial_address(&*seams.udp, options, None)?)?;
    let backup = backup::read(&mut *open()?, |_| Ok::<_, CliError>(()))?;
    if !even_if_alive {
        check_cluster_is_down(&seams, &backup.state).await?;
    }
    before_writing(&backup);
    restore_parts(&seams, &data.join("images"), (&backup, open))?;
    init_first_node(&seams, options, &local, &backup).await?;
    Ok(backup)
}

/// Fails if any node address in the backup responds. The old cluster may still be running, and both clusters would then
/// run the same machines.
async fn check_cluster_is_down(seams: &Seams, state: &State) -> Result<(), CliError> {
    let trust = Trust::new(state.cas.values().map(|ca| ca.cert_der.clone())).map_err(failed)?;
    let key = NodeKey::generate(&*seams.entropy);
    let (trust, key) = (&trust, &key);
    let addresses =
        state.nodes.values().filter_map(|node| Some((&node.name, node.address.parse::<SocketAddr>().ok()?)));
    let probes = addresses.map(|(name, address)| async move {
        // A response with an untrusted certificate also counts as alive.
        let result = fabric::identify_voter(seams, address, trust, key).await;
        (name, address, matches!(result, Ok(_) | Err(JoinError::Untrusted { .. })))
    });
    let mut results = stream::iter(probes).buffer_unordered(PROBES_MAX);
    while let Some((name, address, is_alive)) = results.next().await {
        if is_alive {
            let message =
                format!("the cluster may still be running: got a response from {address}, the last address of {name}");
            return Err(CliError::new(Exit::Conflict, message).hint(
                "run `smartnode join` to add this host to that cluster, or `smartnode recover` on a surviving node \
                 if quorum is lost; if it is a different cluster, add --force",
            ));
        }
    }
    Ok(())
}

/// Restores the backup's images, merge store and key-value stores. Nodes that join later also need the images.
fn restore_parts(seams: &Seams, images: &Path, (backup, open): (&Backup, OpenBackup<'_>)) -> Result<(), CliError> {
    // An interrupted run may have left the key-value stores of another backup.
    seams.disk.remove(smartnode_kv::DB_FILE).map_err(failed)?;
    let mut merge_store = StoreRestore::begin(&*seams.disk).map_err(failed)?;
    let store = Store::open(images).map_err(failed)?;
    let mut session = store.session();
    let now_ms = seams.clock.wall().as_millis() as u64;
    let opened = (!backup.stores.is_empty()).then(|| KvRestore::begin(&*seams.disk, now_ms));
    let importer = opened.transpose().map_err(failed)?;
    backup::read(&mut *open()?, |part| {
        let stored = match part {
            BackupPart::Chunk(data) => session.put(&data),
            BackupPart::Image(image) => std::mem::replace(&mut session, store.session()).finish(&image),
            BackupPart::Entries(page) => {
                let convert = |it: BackupEntryV1| StoreEntry {
                    key: it.key,
                    version: it.version,
                    expires_ms: it.expires_ms,
                    value: it.value,
                };
                return merge_store.add(&page.into_iter().map(convert).collect::<Vec<_>>()).map_err(failed);
            }
            BackupPart::Store(part) => {
                return importer.as_ref().map_or(Ok(()), |importer| importer.add(part)).map_err(failed);
            }
        };
        stored.map(drop).map_err(failed)
    })?;
    Ok(())
}

/// The capacity that a node with these options would offer on this host.
pub fn host_capacity(options: &NodeOptions) -> Capacity {
    let host = ThisHost::new(&options.data_dir).with_core_millis(options.core_millis);
    offered_capacity(host.with_excluded_memory(options.reserved_memory).total())
}

async fn init_first_node(
    seams: &Seams,
    options: &NodeOptions,
    local: &MemberOptions,
    backup: &Backup,
) -> Result<(), CliError> {
    let (disk, now) = (&*seams.disk, seams.clock.wall());
    let ca = newest_ca(&backup.state).map_err(|refusal| CliError::new(Exit::Failed, refusal.message))?;
    let key = NodeKey::generate(&*seams.entropy);
    let certificate = ca.issue(&key.public_key(), Role::Voter, now, CERTIFICATE_TTL);
    let credentials = Credentials::new(key.clone(), certificate, ca.cert_der().to_vec()).map_err(failed)?;
    let record = local.first_node_record(&key, host_capacity(options), now.as_millis() as u64);
    let restored = raft_store::ledger::restore(seams, backup.state.clone(), backup.header.term, &record).await;
    let mut trust = Trust::new(backup.state.cas.values().map(|ca| ca.cert_der.clone())).map_err(failed)?;
    for tombstone in restored.map_err(failed)? {
        // Ignore tombstones that no current CA has signed: the removed node is already untrusted.
        let _ = trust.merge_tombstones([tombstone]);
    }
    trust.save(disk).map_err(failed)?;
    key.save(disk).map_err(failed)?;
    credentials.save(disk).map_err(failed)?;
    let file =
        ClusterFile { has_ledger: true, saved: options.saved.clone(), ..local.cluster_file(backup.header.cluster) };
    file.save(disk).map_err(failed)
}
