//! The cluster's own image registry: its address, its records among the images, and services that follow a tag.
//!
//! A pushed manifest is an image record whose reference starts with [`MANIFEST_SCHEME`]. A tag is an ordinary image
//! record that was not pulled, and whose resolved digest is that of such a manifest.

use std::collections::BTreeSet;

use fabric::model::{ImageRecord, Name, ServiceChange, ServiceRecord, is_exact_host};
use fabric::{Code, Digest, Refusal, reason};

use super::State;
use crate::command::{Outcome, REGISTRY_LEVEL};

/// No valid image reference starts with it.
pub const MANIFEST_SCHEME: &str = "manifest://";
/// With the value `true`, a service is updated whenever a push moves its tag. A restored service whose tag has moved
/// runs an image of another name, and has the tag's image name as the value.
pub const FOLLOW_TAG_LABEL: &str = "follow-tag";
/// The tenant that holds the registry's certificate.
const REGISTRY_TENANT: &str = "default";

pub(crate) fn registry_tenant() -> Name {
    REGISTRY_TENANT.parse().expect("a valid name")
}

/// The repository, as `TENANT/NAME`, if the image holds a pushed manifest.
pub fn manifest_repository(image: &ImageRecord) -> Option<&str> {
    Some(image.source.reference.strip_prefix(MANIFEST_SCHEME)?.split_once('@')?.0)
}

fn host_of(address: &str) -> &str {
    address.split_once(':').map_or(address, |(host, _)| host)
}

/// Without a dot, clients would read the host as a Docker Hub account.
fn is_valid_address(address: &str) -> bool {
    let is_port = |text: &str| text.parse::<u16>().is_ok_and(|port| port > 0 && port.to_string() == text);
    let host = host_of(address);
    is_exact_host(host) && host.contains('.') && address.split_once(':').is_none_or(|(_, port)| is_port(port))
}

/// The name of the image whose pushes a service follows.
pub fn followed_image(service: &ServiceRecord) -> Option<&str> {
    match service.spec.machine.labels.get(FOLLOW_TAG_LABEL)?.as_str() {
        "true" => Some(service.spec.machine.image.as_str()),
        "false" => None,
        image => Some(image),
    }
}

/// Whether a service still has to release a pushed image after a change. A user's choice of an image overrides the push.
pub(super) fn keeps_pending_release(before: &ServiceRecord, after: &ServiceRecord, change: &ServiceChange) -> bool {
    let selects_image = match change {
        ServiceChange::Spec(request) => {
            request.pull || after.image != before.image || after.spec.machine.image != before.spec.machine.image
        }
        ServiceChange::RollBack(_) => true,
        _ => false,
    };
    before.options.release_pending && followed_image(after).is_some() && !selects_image
}

impl State {
    /// `HOST[:PORT]`, if the registry is enabled.
    pub fn registry_address(&self) -> Option<&str> {
        self.settings.extension.registry_address.as_deref()
    }

    /// Whether a full image reference is at the registry's address.
    pub fn is_registry_reference(&self, reference: &str) -> bool {
        reference.split_once('/').is_some_and(|(address, _)| self.registry_address() == Some(address))
    }

    pub fn registry_host(&self) -> Option<&str> {
        self.registry_address().map(host_of)
    }

    /// The registry's host, if `tenant` holds its certificate.
    pub fn registry_host_of(&self, tenant: &Name) -> Option<&str> {
        self.registry_host().filter(|_| tenant.as_str() == REGISTRY_TENANT)
    }

    pub(super) fn set_registry(&mut self, address: Option<&str>) -> Result<Outcome, Refusal> {
        if let Some(address) = address {
            if !is_valid_address(address) {
                let shown = super::truncate(address, 255);
                return Err(Refusal::new(Code::Invalid, reason!(InvalidDomain)).field("address", shown));
            }
            let (host, tenant) = (host_of(address), registry_tenant());
            self.tenant_of(&tenant)?;
            self.check_domain_owner(&tenant, host, false)?;
            if self.machines_at(host).next().is_some() || !self.services_at(host).is_empty() {
                let refusal = Refusal::new(Code::Exists, reason!(DomainHasRoutes, host));
                return Err(refusal.field("address", address).hint(reason!(ChooseDomain)));
            }
        }
        self.settings.extension.registry_address = address.map(str::to_owned);
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// A tenant's pushed manifests that another image, such as a tag, was resolved from.
    pub(super) fn tagged_manifests(&self, tenant: &Name) -> Vec<&ImageRecord> {
        if self.settings.feature_level < REGISTRY_LEVEL {
            return Vec::new();
        }
        let (mut manifests, others): (Vec<_>, Vec<_>) =
            self.images_of(tenant).partition(|image| manifest_repository(image).is_some());
        let named: BTreeSet<&String> =
            others.iter().filter(|it| !it.source.pulled).map(|it| &it.source.named).collect();
        manifests.retain(|manifest| named.contains(&manifest.source.named));
        manifests
    }

    /// The content of an image for a new machine or template.
    pub(super) fn runnable_image(&self, tenant: &Name, name: &Name) -> Result<Digest, Refusal> {
        let ImageRecord { digest, source, .. } = self.image_of(tenant, name)?;
        // The tag of an artifact has the content of its manifest.
        let is_manifest = |it: &ImageRecord| it.digest == *digest && manifest_repository(it).is_some();
        if !source.pulled && !source.named.is_empty() && self.images_of(tenant).any(is_manifest) {
            return Err(Refusal::new(Code::Invalid, reason!(ImageNotRunnable, name)).field("image", name));
        }
        Ok(*digest)
    }

    /// Marks the services that follow a tag, if the current entry has completed its push. A manifest that was pruned
    /// during the push is registered again after its tag.
    pub(super) fn request_releases(&mut self, tenant: &Name, name: &Name) {
        let Ok(image) = self.image_of(tenant, name) else { return };
        if image.revision != self.revision() || image.source.pulled {
            return;
        }
        let is_same = |other: &&ImageRecord| other.source.named == image.source.named && !other.source.pulled;
        let tags: Vec<&ImageRecord> = match self.tagged_manifests(tenant).into_iter().filter(is_same).count() {
            0 => return,
            _ if manifest_repository(image).is_none() => vec![image],
            1 => self.images_of(tenant).filter(is_same).filter(|tag| tag.name != *name).collect(),
            _ => return,
        };
        for (tag, digest) in Vec::from_iter(tags.into_iter().map(|tag| (tag.name.clone(), tag.digest))) {
            self.mark_followers(tenant, &tag, digest);
        }
    }

    fn mark_followers(&mut self, tenant: &Name, name: &Name, digest: Digest) {
        let followers = self.services_of(tenant).filter(|it| followed_image(it) == Some(name.as_str()));
        for name in followers.map(|service| service.name.clone()).collect::<Vec<_>>() {
            if let Some(service) = self.services.get_mut(&(tenant.clone(), name)) {
                service.options.release_pending = service.image != digest;
            }
        }
    }
}
