//! `app kv restore`: restores the keys of an app from a backup of the cluster.

use std::collections::BTreeSet;

use fabric::human;
use fabric::limits::NAME_BYTES_MAX;
use futures_util::future::try_join_all;
use smartnode_api_types::ops::{self, Call};
use smartnode_backup_format as backup;
use smartnode_backup_format::BackupPart;
use smartnode_kv::limits::{SMALL_VALUE_BYTES_MAX, TTL_MIN};
use smartnode_kv::{PushV1, parse_store_id};
use smartnode_settings::error::{CliError, Exit, Result};

use super::{RestoreArgs, StoreArgs, delete_key, list_keys, namespaces, put_key};
use crate::app::view::get_app;
use crate::lists::list_all;
use crate::output;
use crate::progress::Progress;
use crate::session::Session;

/// Number of concurrent writes. Concurrency speeds up the restore, because the node batches simultaneous writes into
/// one transaction.
const CONCURRENCY: usize = 32;

/// A request that writes one key.
struct KeyWrite {
    call: Call<ops::PutKey>,
    is_large: bool,
}

/// Builds the requests that write the entries of `part` to `store`, and adds their names to `keys`. Skips keys that have
/// expired since the backup.
fn key_writes(session: &Session, store: &str, part: PushV1, now_ms: u64, keys: &mut BTreeSet<String>) -> Vec<KeyWrite> {
    let mut writes = Vec::new();
    for entry in part.entries {
        let (Some(value), true) = (entry.value, entry.head.is_live(now_ms)) else { continue };
        let ttl_secs = entry.head.expires_ms.map(|at_ms| (at_ms.saturating_sub(now_ms) / 1_000).max(TTL_MIN.as_secs()));
        let call = put_key(session, (store, &entry.key), ttl_secs, entry.head.metadata.as_deref());
        writes.push(KeyWrite { is_large: value.len() > SMALL_VALUE_BYTES_MAX, call: call.bytes(value) });
        keys.insert(entry.key);
    }
    writes
}

/// Lists the flags that select the `stores` of a backup. The store name of a namespace is a hash, which only `bound`,
/// the app's bindings with their stores, can translate.
fn suggest_stores(stores: &[String], bound: &[(&str, String)]) -> String {
    let to_flag = |store: &String| match bound.iter().find(|(_, name)| name == store) {
        Some((namespace, _)) => Some(format!("--namespace {namespace}")),
        None if store.rsplit('/').next()?.len() == NAME_BYTES_MAX => None,
        None => Some(format!("--source-app {store}")),
    };
    let mut flags: Vec<String> = stores.iter().filter_map(to_flag).collect();
    let others = stores.len() - flags.len();
    flags.extend((others > 0).then(|| format!("{} that the app does not bind", human::count(others, "namespace"))));
    match flags[..] {
        [] => "use another backup; this one contains no key-value stores".to_owned(),
        _ => format!("select one of the stores in the backup: {}", flags.join(", ")),
    }
}

pub(crate) async fn run(session: &mut Session, args: RestoreArgs) -> Result<()> {
    let RestoreArgs { store, source, of, replace } = args;
    let target = get_app(session, &store.app).await?;
    let links = namespaces::links(session, &store.app).await?;
    let store = namespaces::with_default(session, store).await?;
    let store = StoreArgs { link: links.get(store.binding()).cloned(), ..store };
    // The links of another source app are unknown.
    let links_apply = of.is_none();
    let of = of.unwrap_or_else(|| store.app.clone());
    let (tenant, app) = of.split_once('/').unwrap_or((session.global.tenant(), &of));
    let source_store = |namespace: &str| StoreArgs {
        link: links.get(namespace).filter(|_| links_apply).cloned(),
        ..StoreArgs::new(app, namespace)
    };
    let original = source_store(store.binding());
    let (name, of) = (store.name()?, format!("{tenant}/{}", original.name()?));
    let missing = format!("the backup contains no key-value data for {original} in tenant {tenant}");
    let in_backup = |namespace: &str| Some(format!("{tenant}/{}", source_store(namespace).name().ok()?));
    let bound: Vec<_> = namespaces::bound(&target).into_iter().filter_map(|it| Some((it, in_backup(it)?))).collect();
    let source = source.open(session.global.quiet).await?;
    // The whole backup must be verified before any of it is used.
    let stores = backup::read(&mut *source.open_reader()?, |_| Ok::<_, CliError>(()))?.summary().stores;
    if !stores.contains(&of) {
        return Err(CliError::new(Exit::NotFound, missing).hint(suggest_stores(&stores, &bound)));
    }
    let current = list_all(session, list_keys(session, &name)).await?.items;
    if !current.is_empty() && !replace {
        let message = format!("{store} already has {}", human::count(current.len(), "key"));
        return Err(CliError::new(Exit::Conflict, message).hint("pass --replace to overwrite the existing keys"));
    }
    if !current.is_empty() {
        session.confirm(&format!("Replace {} in {store}", human::count(current.len(), "key")))?;
    }
    if session.global.dry_run {
        session.info("dry run: found the keys in the backup; nothing was changed");
        return Ok(());
    }
    let keys = restore_keys(session, (&name, &of), &mut *source.open_reader()?).await?;
    for key in current.iter().map(|key| &key.key).filter(|key| !keys.contains(*key)) {
        session.write_no_response(delete_key(session, &name, key)).await?;
    }
    session.report_done(&format!("restored {} to {store}", human::count(keys.len(), "key")))
}

/// Writes the keys of a store, and returns their names.
async fn restore_keys(
    session: &Session,
    (target, store): (&str, &str),
    from: &mut dyn std::io::Read,
) -> Result<BTreeSet<String>> {
    let (mut keys, mut writes) = (BTreeSet::new(), Vec::new());
    let (now_ms, progress) = (output::now_ms(), Progress::new(session.global.quiet));
    backup::read(from, |part| {
        if let BackupPart::Store(part) = part
            && parse_store_id(&part.store).is_some_and(|(tenant, name)| format!("{tenant}/{name}") == store)
        {
            writes.extend(key_writes(session, target, part, now_ms, &mut keys));
        }
        Ok::<_, CliError>(())
    })?;
    progress.update(&format!("writing {}", human::count(writes.len(), "key")));
    let writes = &writes;
    let lanes = (0..CONCURRENCY).map(|lane| async move {
        let mut client = session.client.duplicate();
        // Large values share one lane, since a node receives only a few at a time.
        let lane_of = |at: usize, write: &KeyWrite| if write.is_large { 0 } else { at % CONCURRENCY };
        for (_, write) in writes.iter().enumerate().filter(|(at, write)| lane_of(*at, write) == lane) {
            client.call_only(write.call.clone()).await?;
        }
        Ok::<_, CliError>(())
    });
    try_join_all(lanes).await?;
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_names_namespaces_by_their_binding() {
        let hashed = |letter: &str| format!("acme/{}", letter.repeat(NAME_BYTES_MAX));
        let hint = suggest_stores(&[hashed("a"), hashed("b"), "acme/blog".to_owned()], &[("SESSIONS", hashed("a"))]);
        let expected = "--namespace SESSIONS, --source-app acme/blog, 1 namespace that the app does not bind";
        assert!(hint.ends_with(expected), "{hint}");
    }
}
