//! `app kv restore`: restores the keys of an app from a backup of the cluster.

use std::collections::BTreeSet;

use axum::http::Method;
use fabric::human;
use futures_util::future::try_join_all;
use serde_json::json;
use smartnode_api::client::segment;
use smartnode_api::types::StoredKey;
use smartnode_backup as backup;
use smartnode_backup::Part;
use smartnode_kv::limits::{LIST_MAX, TTL_MIN};
use smartnode_kv::{PushV1, name_of};
use smartnode_settings::error::{CliError, Exit, Result};

use super::{RestoreArgs, path, path_of};
use crate::app::view::existing;
use crate::lists::list_all;
use crate::output;
use crate::progress::Progress;
use crate::session::Session;

/// Simultaneous writes: those that arrive together share a transaction.
const AT_ONCE: usize = 32;

/// A request that writes one key.
struct KeyWrite {
    path: String,
    value: Vec<u8>,
}

/// The requests that write the keys of one store to `app`. Keys that have expired since the backup are left out.
fn written(session: &Session, app: &str, part: PushV1, now_ms: u64, keys: &mut BTreeSet<String>) -> Vec<KeyWrite> {
    let mut all = Vec::new();
    for entry in part.entries {
        let (Some(value), true) = (entry.value, entry.head.is_live(now_ms)) else { continue };
        let left = entry.head.expires_ms.map(|at_ms| (at_ms.saturating_sub(now_ms) / 1_000).max(TTL_MIN.as_secs()));
        let ttl = left.map(|seconds| format!("&ttl={seconds}")).unwrap_or_default();
        let metadata = entry.head.metadata.map(|json| format!("&metadata={}", segment(&json))).unwrap_or_default();
        all.push(KeyWrite { path: format!("{}{ttl}{metadata}", path_of(session, app, &entry.key)), value });
        keys.insert(entry.key);
    }
    all
}

/// `app kv restore`.
pub async fn run(session: &mut Session, args: RestoreArgs) -> Result<()> {
    let RestoreArgs { app, source, of, replace } = args;
    existing(session, &app).await?;
    let of = of.unwrap_or_else(|| app.clone());
    let of = if of.contains('/') { of } else { format!("{}/{of}", session.global.tenant()) };
    let source = source.open(session.global.quiet).await?;
    // The whole backup must be verified before any of it is used.
    let held = backup::read(&mut *source.read()?, |_| Ok::<_, CliError>(()))?.contents().stores;
    if !held.contains(&of) {
        let words = format!("the backup has no keys of {of}");
        let hint = if held.is_empty() {
            "it has none at all".to_owned()
        } else {
            format!("it has those of {}", held.join(", "))
        };
        return Err(CliError::new(Exit::NotFound, words).hint(hint));
    }
    let present = list_all::<StoredKey>(session, &path(session, &app), &format!("limit={LIST_MAX}")).await?.items;
    if !present.is_empty() && !replace {
        let words = format!("{app} keeps {} now", human::count(present.len(), "key"));
        return Err(CliError::new(Exit::Conflict, words).hint("to replace them: --replace"));
    }
    if !present.is_empty() {
        session.confirm(&format!("Replace {} of {app}", human::count(present.len(), "key")))?;
    }
    if session.global.dry_run {
        session.say("dry run: the backup has these keys; nothing was changed");
        return Ok(());
    }
    let keys = write_back(session, (&app, &of), &mut *source.read()?).await?;
    for key in present.iter().map(|key| &key.key).filter(|key| !keys.contains(*key)) {
        session.write_only(Method::DELETE, &path_of(session, &app, key), &json!({})).await?;
    }
    session.say_done(&format!("{app} has {} of the backup again", human::count(keys.len(), "key")))
}

/// Writes the keys of a store, and returns their names.
async fn write_back(
    session: &Session,
    (app, of): (&str, &str),
    from: &mut dyn std::io::Read,
) -> Result<BTreeSet<String>> {
    let (mut keys, mut all) = (BTreeSet::new(), Vec::new());
    let (now_ms, progress) = (output::now_ms(), Progress::new(session.global.quiet));
    backup::read(from, |part| {
        if let Part::Store(part) = part
            && name_of(&part.store).is_some_and(|(tenant, name)| format!("{tenant}/{name}") == of)
        {
            all.extend(written(session, app, part, now_ms, &mut keys));
        }
        Ok::<_, CliError>(())
    })?;
    progress.say(&format!("writing {}", human::count(all.len(), "key")));
    let all = &all;
    let lanes = (0..AT_ONCE).map(|lane| async move {
        let mut client = session.client.another();
        for KeyWrite { path, value } in all.iter().skip(lane).step_by(AT_ONCE) {
            client.send_bytes(Method::PUT, path, value.clone()).await?;
        }
        Ok::<_, CliError>(())
    });
    try_join_all(lanes).await?;
    Ok(keys)
}
