//! Restores a cluster from a backup, as its first node.
//!
//! As in `founding`, the file `cluster` is written last and is the commit point: after a crash before that, the same
//! command can be run again. Nothing is written before the whole backup has been read once.

use std::io::Read;
use std::net::SocketAddr;
use std::path::Path;

use fabric::identity::{Credentials, NodeKey, Trust};
use fabric::limits::CERTIFICATE_TTL;
use fabric::model::Role;
use fabric::seams::{Seams, real};
use fabric::transport::join::{self, JoinError};
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, stream};
use raft_store::ledger::newest_ca;
use raft_store::state::State;
use smartnode_backup as backup;
use smartnode_backup::{Backup, Part};
use smartnode_kv::Filling;
use smartnode_member::address;
use smartnode_member::founding::Own;
use smartnode_member::host::{Host, ThisHost, offered};
use smartnode_settings::config::NodeOptions;
use smartnode_settings::dir::ClusterFile;
use smartnode_settings::error::{CliError, Exit};
use smartnode_storage::images::Store;

use super::daemon::{lock, own};

/// Maximum number of former nodes that are contacted at the same time.
const ASKED_AT_ONCE: usize = 64;

/// Opens a backup at its beginning. Called twice, since the backup is read twice.
pub type Open<'a> = &'a dyn Fn() -> Result<Box<dyn Read>, CliError>;

fn failed(error: impl std::error::Error) -> CliError {
    CliError::of(Exit::Failed, &error)
}

/// Turns the data directory into that of the cluster's first node, with the content of the backup. All former nodes are
/// removed from the cluster.
///
/// # Errors
/// When the directory is a member's, the backup is not complete, or a former node answers and `even_if_alive` is false.
pub fn restore<'a>(
    options: &'a NodeOptions,
    open: Open<'a>,
    even_if_alive: bool,
    before_writing: &'a dyn Fn(&Backup),
) -> LocalBoxFuture<'a, Result<Backup, CliError>> {
    Box::pin(begin_again(options, open, even_if_alive, before_writing))
}

async fn begin_again(
    options: &NodeOptions,
    open: Open<'_>,
    even_if_alive: bool,
    before_writing: &dyn Fn(&Backup),
) -> Result<Backup, CliError> {
    let data = &options.data_dir;
    let seams = real::seams(data).map_err(|error| CliError::unusable(data, &error))?;
    let _alone = lock(data)?;
    if let Some(file) = ClusterFile::load(&*seams.disk).map_err(failed)? {
        let words =
            format!("{} is the data directory of {}, a node of cluster {}", data.display(), file.name, file.cluster);
        return Err(CliError::new(Exit::Conflict, words).hint("move it aside, or choose another one: --data-dir PATH"));
    }
    let own = own(options, address::first(&*seams.udp, options, None)?)?;
    let backup = backup::read(&mut *open()?, |_| Ok::<_, CliError>(()))?;
    if !even_if_alive {
        is_gone(&seams, &backup.state).await?;
    }
    before_writing(&backup);
    put_parts(&seams, &data.join("images"), (&backup, open))?;
    become_first(&seams, options, &own, &backup).await?;
    Ok(backup)
}

/// Fails if a node answers at the address of a former one: there would be two clusters with the same machines.
async fn is_gone(seams: &Seams, state: &State) -> Result<(), CliError> {
    let trust = Trust::new(state.cas.values().map(|ca| ca.cert_der.clone())).map_err(failed)?;
    let key = NodeKey::generate(&*seams.entropy);
    let (trust, key) = (&trust, &key);
    let places = state.nodes.values().filter_map(|node| Some((&node.name, node.address.parse::<SocketAddr>().ok()?)));
    let asked = places.map(|(name, address)| async move {
        // A node whose certificate is not trusted is alive nonetheless.
        let met = join::who(seams, address, trust, key).await;
        (name, address, matches!(met, Ok(_) | Err(JoinError::Untrusted { .. })))
    });
    let mut answers = stream::iter(asked).buffer_unordered(ASKED_AT_ONCE);
    while let Some((name, address, is_there)) = answers.next().await {
        if is_there {
            let words = format!("a node answers at {address}, which was {name}: this cluster may not be lost");
            return Err(CliError::new(Exit::Conflict, words).hint(
                "to add this host to it: smartnode join; if its majority is lost, on a node that is left: smartnode recover; \
                 if that is another cluster: --even-if-alive",
            ));
        }
    }
    Ok(())
}

/// Stores the parts that follow the ledger in the backup: images, for the machines of this node and for nodes that will
/// join, and the content of key-value stores.
fn put_parts(seams: &Seams, images: &Path, (backup, open): (&Backup, Open<'_>)) -> Result<(), CliError> {
    // An interrupted run may have left the key-value stores of another backup.
    seams.disk.remove(smartnode_kv::FILE).map_err(failed)?;
    if backup.images.is_empty() && backup.stores.is_empty() {
        return Ok(());
    }
    let store = Store::open(images).map_err(failed)?;
    let mut session = store.session();
    let now_ms = seams.clock.wall().as_millis() as u64;
    let begun = (!backup.stores.is_empty()).then(|| Filling::begin(&*seams.disk, now_ms));
    let filling = begun.transpose().map_err(failed)?;
    backup::read(&mut *open()?, |part| {
        let kept = match part {
            Part::Chunk(data) => session.put(&data),
            Part::Image(image) => std::mem::replace(&mut session, store.session()).keep(&image),
            Part::Store(part) => {
                return filling.as_ref().map_or(Ok(()), |filling| filling.add(part)).map_err(failed);
            }
        };
        kept.map(drop).map_err(failed)
    })?;
    Ok(())
}

async fn become_first(seams: &Seams, options: &NodeOptions, own: &Own, backup: &Backup) -> Result<(), CliError> {
    let (disk, now) = (&*seams.disk, seams.clock.wall());
    let ca = newest_ca(&backup.state).map_err(|refusal| CliError::new(Exit::Failed, refusal.message))?;
    let key = NodeKey::generate(&*seams.entropy);
    let certificate = ca.issue(&key.public_key(), Role::Voter, now, CERTIFICATE_TTL);
    let credentials = Credentials::new(key.clone(), certificate, ca.cert_der().to_vec()).map_err(failed)?;
    let capacity =
        offered(ThisHost::new(&options.data_dir).offering(options.core_millis).keeping(options.keep_memory).total());
    let founder = own.record(&key, capacity, now.as_millis() as u64);
    let begun = raft_store::ledger::restore(seams, backup.state.clone(), backup.header.term, &founder).await;
    let mut trust = Trust::new(backup.state.cas.values().map(|ca| ca.cert_der.clone())).map_err(failed)?;
    for tombstone in begun.map_err(failed)? {
        // A tombstone that no present CA has signed is of no use: no node trusts the removed one anyway.
        let _ = trust.merge([tombstone]);
    }
    trust.save(disk).map_err(failed)?;
    key.save(disk).map_err(failed)?;
    credentials.save(disk).map_err(failed)?;
    let file = ClusterFile { begun: true, told: options.told.clone(), ..own.file(backup.header.cluster) };
    file.save(disk).map_err(failed)
}
