//! Resolves the URLs of `context login` to the addresses and the CA that the context stores.

use std::str::FromStr;

use fabric::{Digest, Trust};
use smartnode_api_types::client::{Address, AddressError, Client, fetch_pinned_ca, merge_failures};
use smartnode_api_types::failure::Failure;
use smartnode_settings::error::{CliError, Exit};

const FALLBACKS_MAX: usize = 15;

/// The candidate addresses for a URL that the user typed, one per possible port. Never empty.
#[derive(Debug, Clone)]
pub(crate) struct LoginUrl(Vec<Address>);

impl FromStr for LoginUrl {
    type Err = AddressError;
    fn from_str(text: &str) -> Result<Self, AddressError> {
        Address::candidates(text).map(LoginUrl)
    }
}

impl LoginUrl {
    /// The address with the default port.
    pub(crate) fn address(&self) -> &Address {
        &self.0[0]
    }
}

/// Validates a context's fallback addresses. They must have the same URL scheme as `admin`, because they share its CA
/// and token.
///
/// # Errors
/// `usage` for too many addresses or mixed schemes.
pub(crate) fn check_fallbacks(admin: Option<&Address>, fallbacks: &[Address]) -> Result<(), CliError> {
    let invalid = |message: String| Err(CliError::new(Exit::Usage, message));
    if fallbacks.len() > FALLBACKS_MAX {
        return invalid(format!("{} fallback addresses exceed the limit of {FALLBACKS_MAX}", fallbacks.len()));
    }
    for fallback in fallbacks {
        match (admin, fallback) {
            (Some(Address::Tls(_)), Address::Tls(_)) | (Some(Address::Tcp(_)), Address::Tcp(_)) => {}
            (None, _) => return invalid("`fallbacks` is set, but `admin` is missing".into()),
            _ => return invalid(format!("invalid fallback {fallback}: addresses must be all https:// or all http://")),
        }
    }
    Ok(())
}

/// The addresses and the CA of a cluster.
pub(crate) struct Endpoints {
    /// In the order of the URLs. Never empty.
    pub addresses: Vec<Address>,
    /// None if the system's CAs are used.
    pub ca: Option<Trust>,
    /// The errors of addresses that did not respond.
    pub warning: Option<Failure>,
}

impl Endpoints {
    /// Probes each URL to find its admin port, without sending a token. Ports are probed only at login and then saved,
    /// so that later commands never fall back to an unrelated service on port 443.
    ///
    /// # Errors
    /// Fails if no URL reaches a trusted node.
    pub(crate) async fn resolve(
        urls: &[LoginUrl],
        fingerprint: Option<Digest>,
        ca: Option<Trust>,
    ) -> Result<Self, CliError> {
        let addresses: Vec<Address> = urls.iter().map(|url| url.address().clone()).collect();
        check_fallbacks(addresses.first(), &addresses[1..])?;
        let mut endpoints = Endpoints { addresses, ca, warning: None };
        if let Some(fingerprint) = fingerprint {
            endpoints.ca = Some(fetch_ca(urls, fingerprint).await?);
        }
        if matches!(urls, [only] if only.0.len() == 1) {
            return Ok(endpoints);
        }
        let mut is_reachable = false;
        for (index, url) in urls.iter().enumerate() {
            let mut client = endpoints.client_for(&url.0, None)?;
            match client.select_address().await {
                Ok(()) => (endpoints.addresses[index], is_reachable) = (client.address().clone(), true),
                Err(failure) => endpoints.warning = Some(merge_failures(endpoints.warning.take(), failure)),
            }
        }
        match endpoints.warning {
            Some(failure) if !is_reachable => Err(failure.into()),
            _ => Ok(endpoints),
        }
    }

    /// A client that fails over between all addresses.
    pub(crate) fn client(&self, token: Option<String>) -> Result<Client, Failure> {
        self.client_for(&self.addresses, token)
    }

    fn client_for(&self, addresses: &[Address], token: Option<String>) -> Result<Client, Failure> {
        let client = Client::new(addresses[0].clone(), token).with_fallbacks(addresses[1..].to_vec());
        match (&addresses[0], &self.ca) {
            (Address::Tls(_), Some(ca)) => Ok(client.with_cas(ca.clone())),
            (Address::Tls(_), None) => client.with_system_cas(),
            _ => Ok(client),
        }
    }
}

async fn fetch_ca(urls: &[LoginUrl], fingerprint: Digest) -> Result<Trust, Failure> {
    let mut failure = None;
    for address in urls.iter().flat_map(|url| &url.0) {
        match fetch_pinned_ca(address, fingerprint).await {
            Ok(ca) => return Ok(ca),
            Err(next) => failure = Some(merge_failures(failure, next)),
        }
    }
    Err(failure.unwrap_or_else(|| Failure::internal("no address configured")))
}
