//! Registry mirrors, which are tried before their registry.
//!
//! A mirror receives only the tenant's stored login for the mirror's own host, and never the registry's credentials.
//! An operator has chosen its address, so the tenant's egress policy does not apply to it.

use std::sync::{Arc, OnceLock, Weak};

use fabric::model::Name;
use fabric::{Code, Refusal};
use raft_store::command::{Command, RegistryMirror, SettingCommand};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Query, Read, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{self, List, SetRegistryMirror};
use smartnode_image_store::images::service::{
    Credentials, ImageDetails, PLATFORM_FIELD, ProgressFn, PullRequest, Reference, RegistryPolicy,
};

use crate::service::ImageService;

const ADDRESS_BYTES_MAX: usize = 200;

/// Receives the progress of a pull, and the first failure of a mirror that the registry made up for.
pub(crate) struct PullReport {
    on_progress: ProgressFn,
    pub fallback_note: OnceLock<String>,
}

impl PullReport {
    pub(crate) fn new(on_progress: ProgressFn) -> Self {
        PullReport { on_progress, fallback_note: OnceLock::new() }
    }

    pub(crate) fn unobserved() -> Self {
        Self::new(Arc::new(|_| ()))
    }
}

fn parse_registry(text: &str) -> Result<String, Failure> {
    let reference = Some(text).filter(|text| text.len() <= ADDRESS_BYTES_MAX).and_then(Reference::for_registry);
    let registry = reference.map(|reference| reference.registry().to_ascii_lowercase());
    registry.ok_or_else(|| Failure::invalid("registry", text, "HOST[:PORT], such as docker.io"))
}

/// Normalizes a mirror's URL.
fn parse_url(text: &str) -> Result<String, Failure> {
    if text.contains('@') {
        return Err(Failure::new(Code::Invalid, "a mirror's URL cannot contain credentials")
            .hint("smartnode image login MIRROR --cluster"));
    }
    let (scheme, address) = text.split_once("://").unwrap_or(("https", text));
    let address = address.trim_end_matches('/').trim_end_matches("/v2");
    // Without a dot or port, a host name would be read as a Docker Hub account.
    let has_host = |reference: Reference| address.split('/').next() == Some(reference.registry());
    let is_valid = text.len() <= ADDRESS_BYTES_MAX
        && ["http", "https"].contains(&scheme)
        && format!("{address}/any").parse::<Reference>().is_ok_and(has_host);
    let expected = "[http://]HOST[:PORT][/PREFIX] of at most 200 bytes, with a dot in the host or a port";
    is_valid.then(|| format!("{scheme}://{address}")).ok_or_else(|| Failure::invalid("url", text, expected))
}

/// The same image at a mirror.
fn mirrored(url: &str, reference: &Reference) -> Result<Reference, Refusal> {
    let separator = if reference.digest().is_some() { '@' } else { ':' };
    let text = format!("{url}/{}{separator}{}", reference.repository(), reference.version());
    text.parse::<Reference>().map_err(|error| Refusal::new(Code::Invalid, error.to_string()))
}

pub(crate) fn routes(handle: &Weak<ImageService>) -> [Route; 3] {
    [
        bind_method(ops::ListRegistryMirrors, handle, ImageService::list_mirrors),
        bind_method(ops::SetRegistryMirror, handle, ImageService::set_mirror),
        bind_method(ops::DeleteRegistryMirror, handle, ImageService::delete_mirror),
    ]
}

impl ImageService {
    pub(crate) async fn pull_from_registry(
        &self,
        tenant: &Name,
        request: PullRequest,
        report: &PullReport,
    ) -> Result<ImageDetails, Refusal> {
        self.try_mirror_first(tenant, request, report, |request| {
            self.store.pull(tenant, request, report.on_progress.clone())
        })
        .await
    }

    pub(crate) async fn resolve_in_registry(
        &self,
        tenant: &Name,
        request: PullRequest,
        report: &PullReport,
    ) -> Result<String, Refusal> {
        self.try_mirror_first(tenant, request, report, |request| self.store.resolve_digest(request)).await
    }

    async fn try_mirror_first<'a, T>(
        &self,
        tenant: &Name,
        request: PullRequest,
        report: &PullReport,
        send: impl Fn(PullRequest) -> futures_util::future::BoxFuture<'a, Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let registry = request.reference.registry().to_ascii_lowercase();
        let mirror = self.cluster.ledger().read(|it| it.settings.extension.registry_mirrors.get(&registry).cloned());
        // After a fallback, the rest of the pull does not wait for the mirror again.
        let mirror = mirror.filter(|_| report.fallback_note.get().is_none());
        let Some(RegistryMirror { url, fallback }) = mirror else { return send(request).await };
        let result = match self.request_for_mirror(tenant, &url, &request).await {
            Ok(redirected) => send(PullRequest { has_fallback: fallback, ..redirected }).await,
            Err(refusal) => Err(refusal),
        };
        let Err(failure) = result else { return result };
        let message = format!("mirror {url}: {}", failure.message);
        // The mirror defines the platforms of a tag, since all variants must come from one index.
        if !fallback || failure.field.as_deref() == Some(PLATFORM_FIELD) {
            let hint = match failure.code {
                Code::Denied => {
                    // A login without the scheme would be restricted to TLS.
                    let origin = url.split('/').take(3).collect::<Vec<_>>().join("/");
                    Some(format!("smartnode image login {} --cluster", origin.trim_start_matches("https://")))
                }
                Code::Unreachable => Some("check the mirror: smartnode image mirror list".to_owned()),
                _ => failure.hint.clone(),
            };
            return Err(Refusal { message, hint, ..failure });
        }
        tracing::warn!(%registry, reason = %message, "failed to use a registry mirror; trying the registry");
        report.fallback_note.get_or_init(|| format!("fell back to {registry} after a failure of {message}"));
        send(request).await.map_err(|it| Refusal { message: format!("{} ({message})", it.message), ..it })
    }

    async fn request_for_mirror(
        &self,
        tenant: &Name,
        url: &str,
        request: &PullRequest,
    ) -> Result<PullRequest, Refusal> {
        let location = mirrored(url, request.location())?;
        // A login that is restricted to TLS is not sent.
        let credentials = match self.credentials(tenant, &location, Credentials::Anonymous).await {
            Err(refusal) if refusal.code == Code::Denied => Credentials::Anonymous,
            stored => stored?,
        };
        Ok(PullRequest { location: Some(location), credentials, policy: RegistryPolicy::Any, ..request.clone() })
    }

    async fn list_mirrors(
        self: Arc<Self>,
        read: Read,
        query: Query,
    ) -> Result<Json<List<types::RegistryMirror>>, Failure> {
        // A worker's part of the ledger has no mirrors.
        require_operator(&read.caller)?;
        self.requests.prepare_read(&read).await?;
        let mirrors = self.cluster.ledger().read(|state| state.settings.extension.registry_mirrors.clone());
        let items = mirrors.into_iter().map(|(registry, RegistryMirror { url, fallback })| {
            (registry.clone(), types::RegistryMirror { registry, url, fallback })
        });
        Ok(Json(List::from_page(self.requests.paginate(&query, items), |mirror| mirror.registry.clone())))
    }

    async fn set_mirror(
        self: Arc<Self>,
        write: Write,
        PathParams(registry): PathParams<String>,
        JsonBody(request): JsonBody<SetRegistryMirror>,
    ) -> Result<Json<types::RegistryMirror>, Failure> {
        require_operator(&write.caller)?;
        let (registry, url) = (parse_registry(&registry)?, parse_url(&request.url)?);
        self.cluster.ledger().linearizable().await.map_err(Refusal::from)?;
        let old = self.cluster.ledger().read(|it| it.settings.extension.registry_mirrors.get(&registry).cloned());
        let fallback = request.fallback.or(old.map(|it| it.fallback)).unwrap_or(true);
        let mirror = Some(Box::new(RegistryMirror { url: url.clone(), fallback }));
        let command = SettingCommand::Mirror { registry: registry.clone(), mirror };
        self.requests.write(&write, Command::Setting(Box::new(command))).await?;
        Ok(Json(types::RegistryMirror { registry, url, fallback }))
    }

    async fn delete_mirror(
        self: Arc<Self>,
        write: Write,
        PathParams(registry): PathParams<String>,
    ) -> Result<StatusCode, Failure> {
        require_operator(&write.caller)?;
        let command = SettingCommand::Mirror { registry: parse_registry(&registry)?, mirror: None };
        self.requests.write(&write, Command::Setting(Box::new(command))).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_keeps_the_repository_and_the_version() {
        let at = |url, image: &str| mirrored(&parse_url(url).unwrap(), &image.parse().unwrap()).unwrap().to_string();
        assert_eq!(at("https://m.example/v2/", "nginx"), "m.example/library/nginx:latest");
        assert_eq!(at("http://m:5000/hub", "team/app:2"), "http://m:5000/hub/team/app:2");
        let digest = format!("sha256:{}", "a".repeat(64));
        assert_eq!(at("m.example", &format!("r.example/app:1@{digest}")), format!("m.example/app@{digest}"));
    }

    #[test]
    fn invalid_urls_are_rejected_without_repeating_a_password() {
        for url in ["", "mirror", "ftp://m.example", "m.example/../x", "m.example/?a", "https://me:hidden@m.example"] {
            assert!(!format!("{:?}", parse_url(url).unwrap_err()).contains("hidden"), "{url}");
        }
    }
}
