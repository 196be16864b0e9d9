//! Verifies passwords against bcrypt hashes, outside the I/O threads, and caches the correct ones.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use fabric::model::BasicUser;
use fabric::{Digest, Shares};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::clients::client_key;
use crate::credentials::BasicCredentials;
use crate::limits::*;
use crate::table::VirtualHost;

pub(super) struct PasswordVerifier {
    /// By tenant: digests of a hash with its password, and when each was last used.
    verified: Mutex<BTreeMap<Arc<str>, BTreeMap<Digest, Instant>>>,
    waiting: Arc<Shares<Arc<str>>>,
    /// Each client and each tenant has one check in line for a thread, so a long queue delays only its owner.
    clients: Arc<Shares<(Arc<str>, IpAddr)>>,
    tenants: Arc<Shares<Arc<str>>>,
    threads: Arc<Semaphore>,
}

impl Default for PasswordVerifier {
    fn default() -> Self {
        PasswordVerifier {
            verified: Mutex::default(),
            waiting: Shares::new(PASSWORD_CHECKS_MAX, PASSWORD_CHECKS_MAX),
            clients: Shares::new(PASSWORD_CHECKS_MAX, 1),
            tenants: Shares::new(PASSWORD_CHECKS_MAX, 1),
            threads: Arc::new(Semaphore::new(PASSWORD_THREADS_MAX)),
        }
    }
}

impl PasswordVerifier {
    /// Whether the credentials are those of one of `users`. `None` if too many checks are waiting.
    pub(super) async fn verify(
        &self,
        vhost: &VirtualHost,
        client: IpAddr,
        users: &[BasicUser],
        credentials: &BasicCredentials,
    ) -> Option<bool> {
        let (tenant, password) = (&vhost.tenant, &credentials.password[..]);
        let named: Vec<&BasicUser> = users.iter().filter(|user| user.name == credentials.user).collect();
        let key = |user: &BasicUser| Digest::of(&[user.hash.as_bytes(), password].concat());
        let is_cached = || named.iter().any(|user| self.touch(tenant, &key(user)));
        if is_cached() {
            return Some(true);
        }
        let _waiting = self.waiting.try_acquire(tenant)?;
        let check = async {
            let _client = self.clients.acquire(&(tenant.clone(), client_key(client))).await;
            // Browsers send many requests at once.
            if is_cached() {
                return Some(true);
            }
            if named.is_empty() {
                // The response time must not reveal which users exist.
                self.hash(vhost, users.first()?, password).await?;
            }
            for user in &named {
                if self.hash(vhost, user, password).await? {
                    self.insert(tenant, key(user));
                    return Some(true);
                }
            }
            Some(false)
        };
        timeout(AUTH_TIMEOUT, check).await.ok()?
    }

    #[expect(clippy::disallowed_methods, reason = "bcrypt is slow by design, and the simulator runs no HTTP proxy")]
    async fn hash(&self, vhost: &VirtualHost, user: &BasicUser, password: &[u8]) -> Option<bool> {
        let slots = (self.tenants.acquire(&vhost.tenant).await, self.threads.clone().acquire_owned().await.ok()?);
        let (hash, password) = (user.hash.clone(), password.to_vec());
        let work = move || {
            // The thread keeps running if the client disconnects, so it holds the slots.
            let _slots = slots;
            bcrypt::verify(password, &hash).unwrap_or(false)
        };
        tokio::task::spawn_blocking(work).await.ok()
    }

    fn touch(&self, tenant: &str, key: &Digest) -> bool {
        let mut verified = self.verified.lock();
        let Some(used_at) = verified.get_mut(tenant).and_then(|cache| cache.get_mut(key)) else { return false };
        *used_at = Instant::now();
        true
    }

    fn insert(&self, tenant: &Arc<str>, key: Digest) {
        let mut verified = self.verified.lock();
        let cache = verified.entry(tenant.clone()).or_default();
        if cache.len() >= CACHED_PASSWORDS_MAX
            && let Some(oldest) = cache.iter().min_by_key(|(_, used_at)| **used_at).map(|(key, _)| *key)
        {
            cache.remove(&oldest);
        }
        cache.insert(key, Instant::now());
    }

    pub(super) fn prune(&self, now: Instant) {
        self.verified.lock().retain(|_, cache| {
            cache.retain(|_, used_at| now < *used_at + CACHED_PASSWORD_IDLE_MAX);
            !cache.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn full_queue_affects_neither_cached_passwords_nor_other_tenants() {
        let verifier = PasswordVerifier::default();
        let hash = bcrypt::hash_with_salt("right", 4, [7; 16]).unwrap().to_string();
        let users = [BasicUser { name: "ann".into(), hash }];
        let verify = async |tenant: &str, password: &str| {
            let vhost = VirtualHost { tenant: tenant.into(), ..VirtualHost::default() };
            let credentials = BasicCredentials { user: "ann".into(), password: password.into() };
            verifier.verify(&vhost, [192, 0, 2, 1].into(), &users, &credentials).await
        };
        assert_eq!([verify("a", "right").await, verify("a", "wrong").await], [Some(true), Some(false)]);
        let _queue: Vec<_> = std::iter::from_fn(|| verifier.waiting.try_acquire(&"a".into())).collect();
        assert_eq!([verify("a", "right").await, verify("a", "wrong").await], [Some(true), None]);
        assert_eq!(verify("b", "right").await, Some(true));
        verifier.prune(Instant::now() + CACHED_PASSWORD_IDLE_MAX);
        assert_eq!(verify("a", "right").await, None);
    }
}
