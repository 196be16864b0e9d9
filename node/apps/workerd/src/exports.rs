//! Serves the connections of other apps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::config::{Route, Target};
use crate::front::Front;
use crate::peers::{Rejection, answer, read_target};
use crate::server::{Handler, Stream, never_closing, relay, serve_http};
use crate::services::Services;
use crate::store_server::serve_requests;
use crate::upstream::Upstream;

/// What other apps can call.
pub(crate) struct Exports {
    pub services: Arc<Services>,
    /// `None` is the default entrypoint. Empty for a static site.
    pub entrypoints: BTreeMap<Option<String>, Arc<Upstream>>,
    pub queues: BTreeSet<String>,
}

enum Destination {
    Relay(Stream),
    Http(Handler),
}

impl Exports {
    /// Serves a connection from another app.
    pub(crate) async fn accept(self: Arc<Self>, stream: Stream) {
        let Some((target, mut stream)) = read_target(stream).await else { return };
        let services = self.services.clone();
        match target {
            Target::Store { key, store } => services.volume.clone().accept(&key, store, stream).await,
            Target::Queue { name, delay_secs } => {
                let rejection = (!self.queues.contains(&name)).then(|| Rejection::NoQueue(name.clone()));
                let Some(closing) = services.volume.admit(&mut stream, rejection).await else { return };
                let route = Route::Queue { queue: name, delay_secs };
                serve_requests(stream, closing, |request| services.handle(&route, request)).await;
            }
            Target::Entrypoint { name } => {
                let destination = self.entrypoint(name).await;
                match (answer(&mut stream, destination.as_ref().err()).await, destination) {
                    (true, Ok(Destination::Relay(local))) => relay(stream, local).await,
                    (true, Ok(Destination::Http(handler))) => serve_http(stream, never_closing(), handler).await,
                    _ => {}
                }
            }
        }
    }

    async fn entrypoint(&self, name: Option<String>) -> Result<Destination, Rejection> {
        let (services, name) = (self.services.clone(), name.filter(|name| name != "default"));
        let upstream = self.entrypoints.get(&name).cloned();
        if name.is_none() && services.files.is_some() {
            let front = Front { proxies: Default::default(), services, upstream, development: None };
            return Ok(Destination::Http(front.into_handler()));
        }
        let upstream = upstream.ok_or_else(|| Rejection::NoEntrypoint(name.unwrap_or_default()))?;
        Ok(Destination::Relay(Box::new(upstream.connect().await.map_err(|_| Rejection::NotRunning)?)))
    }
}
