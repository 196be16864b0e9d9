//! An app that was restored under another name. It has the original's images, and so the ids of its stores.
//!
//! A copy must not pass for the original: no other app finds its stores, and it consumes only the queues on its volume.

use fabric::model::KvLink;

use super::service::Service;
use super::store_record::{Kind, Record};

/// The `app-server` flag that marks a copy. Deployments keep it, since a rollback does not change the command line.
pub const COPY_FLAG: &str = "--copy";

pub(crate) fn is_copy(app: &Service) -> bool {
    app.spec.machine.command.iter().any(|word| word == COPY_FLAG)
}

/// A record from one of the app's images, as it applies to the app. A restore also copies other apps' KV namespaces.
pub(crate) fn own_record(mut record: Record, app: Option<&Service>) -> Record {
    let Some(app) = app.filter(|app| is_copy(app)) else { return record };
    record.is_private = true;
    for store in record.stores.iter_mut().filter(|store| store.kind == Kind::Kv && store.home.is_some()) {
        let mut links = store.bindings.iter().filter_map(|it| KvLink::parse(app.spec.machine.kv_links.get(it)?));
        if let Some(link) = links.find(|link| link.binding == store.name && link.home.as_str() != app.name) {
            store.home = Some(link.home.to_string());
        }
    }
    record
}

/// Names the queues that a copy's code could consume, but that stay with the original.
pub(crate) fn queue_notes(app: &str, record: &Record) -> Vec<String> {
    let shared = record.bound().filter(|store| store.is_consumed && store.home.is_some());
    let note = |queue: &String| {
        format!("app {app} is a restored copy, so it does not consume queue {queue}; --private-stores=false ends that")
    };
    shared.map(|store| note(&store.name)).collect()
}
