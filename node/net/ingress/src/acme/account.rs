//! The cluster's account at the ACME server.

use fabric::human::with_causes;
use raft_store::command::{AcmeAccount, Command, IngressCommand};
use raft_store::feed::IngressView;
use smartnode_cluster::Cluster;
use smartnode_http_proxy::acme::{AcmeClient, AcmeError};

use super::server::Acme;
use super::settings::Settings;

#[derive(Debug, thiserror::Error)]
pub(super) enum AccountError {
    #[error("failed to load or register the ACME account")]
    Server(#[from] AcmeError),
    #[error("failed to store the ACME account: {0}")]
    Ledger(String),
}

#[derive(Default)]
pub(super) struct AccountCache {
    /// The credentials and the ACME client that uses them. `None` before the first order.
    account: Option<(String, AcmeClient)>,
    /// Credentials that the server no longer recognizes.
    rejected: Option<String>,
    /// Whether the last failure to load the account has been logged.
    has_warned: bool,
}

impl AccountCache {
    pub(super) async fn client(
        &mut self,
        cluster: &Cluster,
        acme: &Acme,
        settings: &Settings,
        config: &IngressView,
    ) -> Result<&AcmeClient, AccountError> {
        let account = match self.account.take() {
            Some(account) => account,
            None => {
                let loaded = load_or_register_account(cluster, acme, settings, config, self.rejected.as_deref()).await;
                if let (false, Err(error)) = (self.has_warned, &loaded) {
                    tracing::warn!("{}", with_causes(error));
                }
                self.has_warned = loaded.is_err();
                loaded?
            }
        };
        Ok(&self.account.insert(account).1)
    }

    pub(super) fn invalidate(&mut self) {
        self.rejected = self.account.take().map(|(credentials, _)| credentials);
    }
}

/// The credentials that the ledger stores for an ACME server, unless they equal `rejected`.
pub(super) fn stored_credentials<'a>(
    config: &'a IngressView,
    directory: &str,
    rejected: Option<&str>,
) -> Option<&'a str> {
    let account = config.accounts.iter().find(|account| account.directory == directory)?;
    account.credentials.as_deref().filter(|credentials| Some(*credentials) != rejected)
}

/// Restores the cluster's ACME account, or registers one and stores it in the ledger. Also returns the credentials.
async fn load_or_register_account(
    cluster: &Cluster,
    acme: &Acme,
    settings: &Settings,
    config: &IngressView,
    rejected: Option<&str>,
) -> Result<(String, AcmeClient), AccountError> {
    if let Some(credentials) = stored_credentials(config, &acme.directory, rejected) {
        let client = AcmeClient::restore(&acme.directory, credentials).await?;
        return Ok((credentials.to_owned(), client));
    }
    let created =
        AcmeClient::register(&acme.directory, acme.contact.as_deref(), settings.external_account.as_ref()).await?;
    let account = AcmeAccount { directory: acme.directory.clone(), credentials: created.credentials.clone() };
    cluster
        .submit(Command::Ingress { command: Box::new(IngressCommand::Account(account)) })
        .await
        .map_err(|refusal| AccountError::Ledger(refusal.message))?;
    Ok((created.credentials.clone().unwrap_or_default(), created))
}
