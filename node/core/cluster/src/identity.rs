//! This node's certificates and trusted CAs. One lock orders all writes to their files, whether caused by a renewal, a
//! CA change or a node revocation.

use std::sync::{Arc, OnceLock};

use fabric::model::Role;
use fabric::{Credentials, Digest, Disk, IdentityError, Trust};
use parking_lot::{Mutex, MutexGuard};
use smartnode_settings::config::CA_FILE;

use crate::cluster::Cluster;
use crate::rpc::IssueResponseV1;

/// Manages the files `node.crt`, `trust` and `ca.pem` while the node runs.
pub struct Identity {
    pub(crate) cluster: Cluster,
    disk: Arc<dyn Disk>,
    credentials: Mutex<Credentials>,
    /// Set once this node is ready to restart in another role.
    new_role: OnceLock<Role>,
}

impl Identity {
    pub fn new(cluster: Cluster, disk: Arc<dyn Disk>, credentials: Credentials) -> Arc<Self> {
        Arc::new(Identity { cluster, disk, credentials: Mutex::new(credentials), new_role: OnceLock::new() })
    }

    pub(crate) fn credentials(&self) -> MutexGuard<'_, Credentials> {
        self.credentials.lock()
    }

    /// Clones the trust store, so that its lock does not block TLS handshakes during disk writes.
    fn trust_snapshot(&self) -> Trust {
        self.cluster.trust().read().clone()
    }

    pub(crate) fn save_trust(&self) -> Result<(), IdentityError> {
        let _exclusive = self.credentials();
        self.trust_snapshot().save(&*self.disk)
    }

    /// Writes `ca.pem` for clients.
    pub fn export_cas(&self) -> Result<(), IdentityError> {
        let _exclusive = self.credentials();
        let written = self.disk.write(CA_FILE, self.trust_snapshot().to_pem().as_bytes());
        written.map_err(|source| IdentityError::Disk { file: CA_FILE, source })
    }

    /// Validates a newly issued certificate. It may already have expired if the issuer's clock is wrong. Its role
    /// may be outdated if the issuer's replica lags, and saving it would change this node's role.
    fn verify(&self, current: &Credentials, issued: IssueResponseV1) -> Result<Credentials, IdentityError> {
        let mut trust = self.trust_snapshot();
        trust.set_cas(vec![issued.ca.clone()])?;
        let peer = trust.verify(&issued.certificate, self.cluster.clock().wall())?;
        let credentials = Credentials::new(current.key.clone(), issued.certificate, issued.ca)?;
        let role = self.new_role.get().copied().unwrap_or(current.role());
        if peer.role == role && credentials.role() == role { Ok(credentials) } else { Err(IdentityError::WrongRole) }
    }

    /// Accepts only certificates for `role` from now on, including those of a concurrent CA change.
    pub(crate) fn accept_role(&self, role: Role) {
        let _exclusive = self.credentials();
        self.new_role.get_or_init(|| role);
    }

    /// Saves the certificates for the next start. `issued` must have one from each trusted CA.
    pub(crate) fn replace_certificates(&self, mut issued: Vec<IssueResponseV1>) -> Result<(), IdentityError> {
        let mut current = self.credentials();
        let mut replace = |old: &Credentials| {
            let at = issued.iter().position(|new| new.ca == old.ca).ok_or(IdentityError::Untrusted)?;
            self.verify(old, issued.swap_remove(at))
        };
        let mut updated = replace(&current)?;
        updated.next = current.next.as_deref().map(replace).transpose()?.map(Box::new);
        (updated.ca_revision, updated.original_cas) = (current.ca_revision, current.original_cas.clone());
        updated.save(&*self.disk)?;
        *current = updated;
        Ok(())
    }

    /// Installs a renewed certificate in place of the one from the same CA. Returns false, and changes nothing, unless
    /// the new certificate expires later.
    pub(crate) fn renew(&self, issued: IssueResponseV1) -> Result<bool, IdentityError> {
        let mut current = self.credentials();
        let mut renewed = self.verify(&current, issued)?;
        let replaced = current.all().find(|it| it.ca == renewed.ca).ok_or(IdentityError::Untrusted)?;
        if renewed.expires_at() <= replaced.expires_at() || renewed.role() != replaced.role() {
            return Ok(false);
        }
        let mut updated = current.clone();
        if renewed.ca == current.ca {
            (renewed.next, renewed.ca_revision) = (updated.next, updated.ca_revision);
            renewed.original_cas = updated.original_cas;
            updated = renewed;
        } else {
            updated.next = Some(Box::new(renewed));
        }
        updated.save(&*self.disk)?;
        self.cluster.transport().set_credentials(&updated);
        *current = updated;
        Ok(true)
    }

    /// Applies a CA change: the node presents these certificates and trusts only their CAs. The certificates are
    /// ignored unless `revision` is newer than the installed one.
    pub(crate) fn install(
        &self,
        revision: u64,
        first: IssueResponseV1,
        second: Option<IssueResponseV1>,
    ) -> Result<(), IdentityError> {
        let mut current = self.credentials();
        if revision > current.ca_revision {
            let mut updated = self.verify(&current, first)?;
            updated.next = second.map(|issued| self.verify(&current, issued)).transpose()?.map(Box::new);
            updated.ca_revision = revision;
            updated.original_cas = match current.ca_revision {
                0 => self.trust_snapshot().cas().map(Digest::of).collect(),
                _ => current.original_cas.clone(),
            };
            updated.save(&*self.disk)?;
            self.cluster.trust().write().set_cas(updated.cas())?;
            self.cluster.transport().set_credentials(&updated);
            tracing::info!(revision, trusted_cas = updated.all().count(), "installed a CA change");
            *current = updated;
        }
        drop(current);
        self.save_trust()?;
        self.export_cas()
    }
}
