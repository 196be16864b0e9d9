//! Browser sessions and their one-time codes, stored in the memory of the node that created them.
//!
//! A request needs both the session's cookie and its key. The cookie is hidden from scripts, but is not enough on its
//! own: browsers send it to every port of a host, including ports that tenants publish. The key is readable only by
//! pages of the web console's origin, which send it as a header.
//!
//! A session acts with the credential that created it. That credential is revalidated on every request.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::header::{COOKIE, SEC_WEBSOCKET_PROTOCOL};
use data_encoding::HEXLOWER;
use fabric::{KernelEntropy, random_bytes};
use tokio::time::Instant;

use crate::backend::SessionId;
use crate::limits::{SESSION_CODE_TTL, SESSION_TTL, SESSIONS_MAX};

pub(crate) const SESSION_PATH: &str = "/v1/session";
pub(crate) const CODE_PREFIX: &str = "sncode1-";
/// The header with the key of a session.
const KEY_HEADER: &str = "smartnode-session";
const KEY_PREFIX: &str = "key-";

/// The credential that a caller presented.
#[derive(Clone, PartialEq, Eq)]
pub enum Credential {
    /// Root on the Unix socket.
    Root,
    Token(String),
}

struct Entry {
    credential: Credential,
    /// Groups entries for fair eviction. This is the credential's top-level tenant or, without a tenant, the
    /// credential's name.
    holder: String,
    expires_at: Instant,
}

/// Sessions or one-time codes, keyed by the hash of their secret.
#[derive(Default)]
struct SessionTable(BTreeMap<SessionId, Entry>);

impl SessionTable {
    /// Adds an entry. If the table is full, the holder with the most entries loses its oldest one, so that no holder
    /// can evict the others.
    fn add(&mut self, secret: &str, (credential, holder): (Credential, String), ttl: Duration) {
        let now = Instant::now();
        if self.0.len() >= SESSIONS_MAX {
            self.0.retain(|_, entry| entry.expires_at > now);
        }
        if self.0.len() >= SESSIONS_MAX {
            let mut counts = BTreeMap::<&str, usize>::new();
            self.0.values().for_each(|entry| *counts.entry(&entry.holder).or_default() += 1);
            let rank = |entry: &Entry| (counts[entry.holder.as_str()], std::cmp::Reverse(entry.expires_at));
            let oldest = self.0.iter().max_by_key(|(_, entry)| rank(entry)).map(|(id, _)| *id);
            oldest.and_then(|id| self.0.remove(&id));
        }
        self.0.insert(hash_secret(secret), Entry { credential, holder, expires_at: now + ttl });
    }

    fn get(&self, id: SessionId) -> Option<&Entry> {
        self.0.get(&id).filter(|entry| entry.expires_at > Instant::now())
    }
}

fn hash_secret(secret: &str) -> SessionId {
    SessionId(*blake3::hash(secret.as_bytes()).as_bytes())
}

fn random_hex<const BYTES: usize>() -> String {
    HEXLOWER.encode(&random_bytes::<BYTES>(&KernelEntropy))
}

fn lock(table: &Mutex<SessionTable>) -> MutexGuard<'_, SessionTable> {
    table.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Extracts the session key. For WebSockets it is in the protocol list, the only header that browsers let a page set.
pub(crate) fn extract_key(headers: &HeaderMap) -> Option<&str> {
    let header = headers.get(KEY_HEADER).or_else(|| headers.get(SEC_WEBSOCKET_PROTOCOL))?;
    header.to_str().ok()?.split(',').map(str::trim).find(|word| word.starts_with(KEY_PREFIX))
}

/// The browser sessions and one-time codes of one admin port.
#[derive(Default)]
pub struct Sessions {
    /// Random for each admin port. Cookies are not scoped by port number, so several nodes at `localhost` would
    /// otherwise overwrite each other's cookie.
    cookie_name: std::sync::OnceLock<String>,
    codes: Mutex<SessionTable>,
    active: Mutex<SessionTable>,
}

impl Sessions {
    fn cookie_name(&self) -> &str {
        self.cookie_name.get_or_init(|| format!("smartnode-{}", random_hex::<4>()))
    }

    /// Creates a one-time code for a credential.
    pub fn create_code(&self, credential: Credential, holder: String) -> String {
        let code = format!("{CODE_PREFIX}{}", random_hex::<24>());
        lock(&self.codes).add(&code, (credential, holder), SESSION_CODE_TTL);
        code
    }

    /// Consumes a one-time code and returns its credential. Returns `None` if the code is unknown or expired.
    pub fn redeem(&self, code: &str) -> Option<Credential> {
        let entry = lock(&self.codes).0.remove(&hash_secret(code))?;
        (entry.expires_at > Instant::now()).then_some(entry.credential)
    }

    /// Starts a session. Returns its key and the `Set-Cookie` value.
    pub fn begin(&self, credential: Credential, holder: String, is_https: bool) -> (String, String) {
        let (key, value) = (format!("{KEY_PREFIX}{}", random_hex::<24>()), random_hex::<24>());
        lock(&self.active).add(&format!("{key} {value}"), (credential, holder), SESSION_TTL);
        // Omit `Path`, so that the browser scopes the cookie to the request's directory. That also works behind a
        // reverse proxy with a path prefix.
        let (name, seconds, secure) =
            (self.cookie_name(), SESSION_TTL.as_secs(), if is_https { "; Secure" } else { "" });
        (key, format!("{name}={value}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}"))
    }

    /// Looks up the session that matches `key` and the request's cookie.
    pub fn find(&self, key: &str, headers: &HeaderMap) -> Option<(SessionId, Credential)> {
        let cookies = headers.get_all(COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let cookie_value =
            |cookie| std::str::from_utf8(cookie).ok()?.trim().strip_prefix(self.cookie_name())?.strip_prefix('=');
        let open = lock(&self.active);
        let mut ids = cookies.filter_map(cookie_value).map(|value| hash_secret(&format!("{key} {value}")));
        ids.find_map(|id| Some((id, open.get(id)?.credential.clone())))
    }

    pub fn is_open(&self, id: SessionId) -> bool {
        lock(&self.active).get(id).is_some()
    }

    /// Ends a session. Returns the value of `Set-Cookie` that removes its cookie.
    pub fn end(&self, id: Option<SessionId>) -> String {
        id.and_then(|id| lock(&self.active).0.remove(&id));
        format!("{}=; Max-Age=0; HttpOnly; SameSite=Strict", self.cookie_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_cookie(set_cookie: &str) -> HeaderMap {
        let line = format!("other=1; {}", set_cookie.split(';').next().unwrap());
        HeaderMap::from_iter([(COOKIE, line.parse().unwrap())])
    }

    #[tokio::test(start_paused = true)]
    async fn codes_and_sessions_expire() {
        let sessions = Sessions::default();
        let [early, late] = [(); 2].map(|()| sessions.create_code(Credential::Root, "root".into()));
        let (key, cookie) = sessions.begin(Credential::Root, "root".into(), true);
        assert!(sessions.redeem(&early).is_some() && sessions.redeem(&early).is_none() && cookie.ends_with("; Secure"));
        tokio::time::advance(SESSION_CODE_TTL).await;
        assert!(sessions.redeem(&late).is_none() && sessions.find(&key, &with_cookie(&cookie)).is_some());
        tokio::time::advance(SESSION_TTL).await;
        assert!(sessions.find(&key, &with_cookie(&cookie)).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn full_table_evicts_from_the_largest_holder() {
        let sessions = Sessions::default();
        let (key, cookie) = sessions.begin(Credential::Root, "root".into(), false);
        tokio::time::advance(Duration::from_secs(1)).await;
        (0..SESSIONS_MAX + 3).for_each(|_| drop(sessions.begin(Credential::Token("t".into()), "acme".into(), false)));
        assert!(sessions.find(&key, &with_cookie(&cookie)).is_some());
        assert_eq!(lock(&sessions.active).0.len(), SESSIONS_MAX);
    }
}
