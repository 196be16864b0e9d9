//! Creates a tenant's resources at another site, through that site's admin API and within its grant.

pub(crate) mod aliases;

use std::collections::BTreeMap;

use fabric::model::{FolderMount, Name, SecretRef};
use fabric::{Code, Digest};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use smartnode_api_types::backend::{Caller, Result, Rights};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::content::JsonContent;
use smartnode_api_types::ops::{self, Accepts, Any, Call};
use smartnode_api_types::types::{
    ImageArchitectures, IngressLogin, MachineSpec, SetIngressLogin, SetSecret, parse_name,
};
use smartnode_data_io::stream::{IDLE_TIMEOUT, StreamError, check_not_refused, read_frame};

use self::aliases::candidates;
use crate::handle::Sites;
use crate::links::streams::at_site;
use crate::protocol::Request;

/// One tenant at another site.
pub(crate) struct Remote<'a> {
    pub sites: &'a Sites,
    pub site: &'a str,
    pub tenant: &'a Name,
}

/// Whether an error may end by itself, and says nothing about the request.
pub(crate) fn is_transient(failure: &Failure) -> bool {
    matches!(failure.class, Class::Unreachable | Class::Timeout | Class::Busy)
}

/// Whether a site has refused a name because its own resource or workload has it.
pub(crate) fn is_collision(failure: &Failure) -> bool {
    failure.refusal.code == Code::Exists || failure.refusal.code == Code::InUse
}

/// Rewrites an older site's parser error, which names a field that this node sent and the user never wrote.
fn explain_unknown_field(site: &str, failure: Failure) -> Failure {
    if failure.refusal.code != Code::UnknownField {
        return failure;
    }
    let message = match failure.refusal.field.as_deref() {
        Some(field) => format!("site {site} needs a newer version to support the setting {field:?}"),
        None => format!("site {site} needs a newer version: {}", failure.refusal.message),
    };
    Failure::new(Code::UnknownField, message).hint("upgrade that site")
}

/// The content of an image or secret.
#[derive(Clone, Copy)]
enum Content<'a> {
    Image(Digest),
    Secret(&'a [u8]),
}

pub(crate) fn to_json<T: serde::Serialize>(value: &T) -> Value {
    serde_json::to_value(value).unwrap_or_default()
}

pub(crate) fn from_json<T: DeserializeOwned>(value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|error| Failure::internal(format!("failed to parse a response: {error}")))
}

/// The JSON merge patch (RFC 7386) that turns `old` into `new`.
pub(crate) fn merge_patch(old: &Value, new: &Value) -> Value {
    let (Value::Object(old), Value::Object(new)) = (old, new) else { return new.clone() };
    let mut patch: Map<String, Value> =
        old.keys().filter(|key| !new.contains_key(*key)).map(|key| (key.clone(), Value::Null)).collect();
    for (key, value) in new.iter().filter(|(key, value)| old.get(*key) != Some(value)) {
        patch.insert(key.clone(), merge_patch(old.get(key).unwrap_or(&Value::Null), value));
    }
    Value::Object(patch)
}

pub(crate) fn found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(failure) if failure.refusal.code == Code::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Remote<'_> {
    /// Sends a request for one of the tenant's resources. The response is untyped, since the site's version may differ.
    pub(crate) async fn call<O>(&self, call: Call<O>) -> Result<Value> {
        let path = call.target_in_tenant().ok_or_else(|| Failure::internal("the request names no tenant"))?.to_owned();
        let body = call.given_body().and_then(|body| serde_json::from_slice(body).ok()).unwrap_or(Value::Null);
        let request = Request::Call { tenant: self.tenant.clone(), method: call.method().to_string(), path, body };
        self.sites.call(self.site, &request).await.map_err(|failure| explain_unknown_field(self.site, failure))
    }

    pub(crate) async fn find(&self, get: Call<impl Accepts<ops::ReadOptions>>) -> Result<Option<Value>> {
        found(self.call(get.linearizable()).await)
    }

    /// Starts a call for a resource of the tenant, such as `remote.at(ops::GetService::at, name)`.
    pub(crate) fn at<C>(&self, operation: impl FnOnce(&str, &str) -> C, name: &Name) -> C {
        operation(self.tenant.as_str(), name.as_str())
    }

    /// Reads a resource of the same tenant at this site.
    pub(crate) async fn read_local<T: DeserializeOwned>(&self, get: Call<impl Sized>) -> Result<T> {
        from_json(self.sites.call_api(&Caller::new("sites", Rights::Operator), get).await?)
    }

    /// Sends the images, secrets and networks that a spec refers to, and adapts the spec to the site.
    ///
    /// `existing` is the machine or service at the site. It keeps the image and secret versions that are still right,
    /// since their names may have newer content there.
    pub(crate) async fn prepare_spec(
        &self,
        spec: &mut MachineSpec,
        image: Digest,
        existing: Option<&Value>,
    ) -> Result<()> {
        // Before the routes exist, since that site's ingress serves them too.
        for host in self.sites.read(|state| state.site_logins(self.tenant, &spec.domains)) {
            let login = SetIngressLogin { login: IngressLogin::Members };
            self.call(ops::SetIngressLogin::at(self.tenant.as_str(), &host).body(&login)).await?;
        }
        let (is_new, existing) = (existing.is_none(), existing.unwrap_or(&Value::Null));
        let current = existing["spec"].get("machine").unwrap_or(&existing["spec"]);
        let in_use: Option<Name> = current["image"].as_str().and_then(|text| text.parse().ok());
        let names = self.names_for(&parse_name("image", &spec.image)?, in_use.as_ref())?;
        let unchanged = in_use.filter(|name| names.first() == Some(name) && existing["image_digest"] == json!(image));
        spec.image = match unchanged {
            Some(name) => name.to_string(),
            None => self.store(Content::Image(image), &names, is_new).await?,
        };
        self.send_folders(&spec.folders, current).await?;
        let mut versions = BTreeMap::new();
        for (path, reference) in &mut spec.secrets {
            if !versions.contains_key(reference) {
                let in_use = current["secrets"][path.as_str()].as_str();
                versions.insert(reference.clone(), self.send_secret(reference, in_use, is_new).await?);
            }
            *reference = versions[reference].clone();
        }
        for attachment in &mut spec.networks {
            self.ensure_network(&parse_name("network", &attachment.network)?).await?;
            attachment.addresses.clear();
        }
        spec.node = None;
        Ok(())
    }

    /// Sends the images of the folders that the site's `current` spec lacks. Any name for them serves.
    async fn send_folders(&self, folders: &[String], current: &Value) -> Result<()> {
        for text in folders {
            let is_mounted = current["folders"].as_array().is_some_and(|all| all.contains(&json!(text)));
            let Some(folder) = FolderMount::parse(text).filter(|_| !is_mounted) else { continue };
            let name =
                self.sites.read(|state| state.image_by_digest(self.tenant, folder.image).map(|it| it.name.clone()));
            let name = name.ok_or_else(|| Failure::not_found("image", folder.image.short()))?;
            self.store(Content::Image(folder.image), &self.names_for(&name, None)?, false).await?;
        }
        Ok(())
    }

    /// Creates a machine or service, or changes it to `spec`. `existing` is its current state at the site.
    pub(crate) async fn put(
        &self,
        create: Call<impl Sized, impl JsonContent>,
        update: Call<impl Sized, impl JsonContent>,
        existing: Option<&Value>,
        new: Value,
        image: Digest,
    ) -> Result<()> {
        let Some(existing) = existing else { return self.call(create.partial_body(&new)).await.map(drop) };
        let (patch, pull) = (merge_patch(&existing["spec"], &new["spec"]), existing["image_digest"] != json!(image));
        if pull || patch != json!({}) {
            self.call(update.partial_body(&json!({ "spec": patch, "pull": pull }))).await?;
        }
        Ok(())
    }

    fn names_for(&self, name: &Name, in_use: Option<&Name>) -> Result<Vec<Name>> {
        let own_site = self.sites.read(|state| state.require_site(self.site).map(|link| link.own_name.clone()))?;
        Ok(candidates(name, in_use, own_site.as_str(), self.site))
    }

    /// Stores content under the first name that the site accepts, and returns the reference for a spec.
    ///
    /// A new workload is refused if the name belongs to an unrelated resource, unless an alias exists already. An
    /// existing one must keep receiving updates.
    async fn store(&self, content: Content<'_>, names: &[Name], is_new: bool) -> Result<String> {
        let mut refused: Option<Failure> = None;
        for (index, name) in names.iter().enumerate() {
            let get: Call<Any<ops::ReadOptions>> = match content {
                Content::Image(_) => self.at(ops::GetImage::at, name).accepting(),
                Content::Secret(_) => self.at(ops::GetSecret::at, name).accepting(),
            };
            let is_unrelated = index == 1 && refused.as_ref().is_some_and(|it| it.refusal.code == Code::Exists);
            if is_new && is_unrelated && self.find(get).await?.is_none() {
                break;
            }
            let stored = match content {
                Content::Image(digest) => self.send_image(name, digest).await.map(|()| name.to_string()),
                Content::Secret(value) => {
                    let set = self.at(ops::SetSecret::at, name).body(&SetSecret::from_bytes(value.to_vec()));
                    let stored = self.call(set).await;
                    stored.map(|it| SecretRef { name: name.clone(), version: it["version"].as_u64() }.to_string())
                }
            };
            match stored {
                Err(failure) if is_collision(&failure) => refused = refused.or(Some(failure)),
                stored => return stored,
            }
        }
        Err(refused.unwrap_or_else(|| Failure::internal("a resource has no name")))
    }

    pub(crate) async fn send_image(&self, name: &Name, digest: Digest) -> Result<()> {
        // Groups sync in parallel, and often share an image.
        let _sending = self.sites.image_locks.get(self.site, self.tenant, digest).lock_owned().await;
        let mut remote = self.find(self.at(ops::GetImage::at, name)).await?.filter(|it| it["digest"] == json!(digest));
        if remote.is_none() {
            let request = Request::Image { tenant: self.tenant.clone(), name: name.clone(), digest };
            self.transfer_image(name, digest, &request).await?;
        }
        let Some(variants) = self.sites.parts.images.variants_of(self.tenant, digest) else { return Ok(()) };
        if remote.is_none() {
            remote = self.find(self.at(ops::GetImage::at, name)).await?;
        }
        let remote = remote.and_then(|it| serde_json::from_value(it["architectures"].clone()).ok());
        let Some(ImageArchitectures { available, missing, runnable }) = remote else { return Ok(()) };
        if !runnable && missing.keys().all(|it| variants.digest_for(it).is_none()) {
            let reasons: Vec<String> = missing.iter().map(|(name, reason)| format!("{name}: {reason}")).collect();
            let message = format!("no node at site {} can run image {name} ({})", self.site, reasons.join("; "));
            return Err(Failure::new(Code::Conflict, message).hint(format!("smartnode image add-variant {name} OTHER")));
        }
        for variant in variants.others {
            if !available.contains(&variant.architecture) {
                let (tenant, architecture) = (self.tenant.clone(), variant.architecture);
                let request = Request::ImageVariant { tenant, image: digest, architecture, digest: variant.digest };
                match self.transfer_image(name, variant.digest, &request).await {
                    // The site has pulled the variant itself.
                    Err(failure) if failure.refusal.code == Code::Exists => {}
                    sent => sent?,
                }
            }
        }
        Ok(())
    }

    async fn transfer_image(&self, name: &Name, digest: Digest, request: &Request) -> Result<()> {
        let images = &self.sites.parts.images;
        // Before the site starts to wait for it.
        images.store().download(digest, self.sites.cluster.image_sources(digest)).await?;
        let ((), mut pipe) = self.sites.open(self.site, request).await?;
        let sent = async {
            images.store().send_to_site(digest, &mut pipe).await?;
            match read_frame(&mut pipe.reader, IDLE_TIMEOUT * 3)
                .await
                .and_then(|frame| frame.map_or(Ok(()), |it| check_not_refused(&it)))
            {
                Err(StreamError::Refused(refusal)) => Err(refusal.into()),
                result => result.map_err(|error| Failure::unreachable(format!("failed to send image {name}: {error}"))),
            }
        };
        sent.await.map_err(|failure| at_site(self.site, failure))
    }

    /// The name and value of a secret at this site.
    pub(crate) fn local_secret(&self, reference: &str) -> Result<(Name, Vec<u8>)> {
        let secret =
            SecretRef::parse(reference).ok_or_else(|| Failure::invalid("secrets", reference, "NAME@VERSION"))?;
        let value = self.sites.read(|state| smartnode_secrets::decrypt_secret(state, self.tenant, &secret))?;
        Ok((secret.name, value))
    }

    /// Whether a secret at the site has this value.
    pub(crate) async fn has_secret(&self, reference: &str, value: &[u8]) -> Result<bool> {
        let request = Request::HasSecret {
            tenant: self.tenant.clone(),
            reference: reference.to_owned(),
            digest: Digest::of(value),
        };
        self.sites.call(self.site, &request).await
    }

    /// Returns the reference to the same value at the site.
    async fn send_secret(&self, reference: &str, in_use: Option<&str>, is_new: bool) -> Result<String> {
        let (name, value) = self.local_secret(reference)?;
        let current = in_use.and_then(SecretRef::parse).map(|it| it.name);
        let names = self.names_for(&name, current.as_ref())?;
        if let Some(in_use) = in_use.filter(|_| names.first() == current.as_ref())
            && self.has_secret(in_use, &value).await?
        {
            return Ok(in_use.to_owned());
        }
        self.store(Content::Secret(&value), &names, is_new).await
    }

    /// Creates a network with the same firewall. An existing one is not changed, since other machines may use it.
    async fn ensure_network(&self, name: &Name) -> Result<()> {
        match self.try_ensure_network(name).await {
            // The sync of another group has just created it.
            Err(failure) if failure.refusal.code == Code::Exists => self.try_ensure_network(name).await,
            result => result,
        }
    }

    async fn try_ensure_network(&self, name: &Name) -> Result<()> {
        let local: Value = self.read_local(self.at(ops::GetNetwork::at, name)).await?;
        let has_rules = local["firewall"].as_array().is_some_and(|rules| !rules.is_empty());
        if let Some(existing) = self.find(self.at(ops::GetNetwork::at, name)).await? {
            if has_rules && existing["firewall"] != local["firewall"] {
                let message = format!("network {name} has different firewall rules at site {}", self.site);
                return Err(Failure::new(Code::Conflict, message)
                    .hint(format!("smartnode network inspect {name} --site {}", self.site)));
            }
            return Ok(());
        }
        let same = json!({ "name": name, "subnets": local["subnets"], "firewall": local["firewall"] });
        let create = ops::CreateNetwork::at(self.tenant.as_str());
        match self.call(create.clone().partial_body(&same)).await {
            // The subnets may be taken there.
            Err(failure) if failure.class == Class::Conflict || failure.class == Class::Invalid => {
                self.call(create.partial_body(&json!({ "name": name, "firewall": local["firewall"] }))).await.map(drop)
            }
            created => created.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_has_only_the_differences_and_removes_missing_fields() {
        let old = json!({ "image": "a", "env": { "A": "1", "B": "2" }, "user": "x", "command": ["a", "b"] });
        let new = json!({ "image": "a", "env": { "A": "1", "C": "3" }, "command": ["a"] });
        assert_eq!(merge_patch(&old, &new), json!({ "env": { "B": null, "C": "3" }, "user": null, "command": ["a"] }));
        assert_eq!(merge_patch(&old, &old), json!({}));
    }

    #[test]
    fn an_unknown_field_is_reported_as_an_old_site() {
        let mut failure = Failure::new(Code::UnknownField, "invalid request body: unknown field `folders`");
        failure.refusal.field = Some("folders".to_owned());
        let message = explain_unknown_field("old", failure).refusal.message;
        assert_eq!(message, "site old needs a newer version to support the setting \"folders\"");
    }
}
