//! Selects a node's ACME server: its own, or else the cluster's default.

use std::path::PathBuf;
use std::time::Duration;

use fabric::model::Role;
use raft_store::command::{AcmeServer, Command, IngressCommand};
use raft_store::state::Topic;
use smartnode_cluster::{Cluster, sleep_or_shutdown};
use smartnode_settings::ingress::{AcmeDirectory, AcmeOptions};

/// Delay between attempts to record the server in the ledger.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The ACME server from which this node orders certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Acme {
    pub directory: String,
    pub contact: Option<String>,
    /// The file with DNS providers and an external account binding.
    pub config: Option<PathBuf>,
}

/// Returns `None` if the node must not order certificates. Pure.
pub(super) fn select(options: &AcmeOptions, default: Option<&AcmeServer>) -> Option<Acme> {
    let config = options.config.clone();
    match &options.directory {
        AcmeDirectory::Off => None,
        AcmeDirectory::Url(url) => Some(Acme { directory: url.clone(), contact: options.contact.clone(), config }),
        AcmeDirectory::Inherited => {
            // A failed order would delay the nodes that have the DNS providers.
            let default = default.filter(|server| !server.needs_config || config.is_some())?;
            let contact = options.contact.clone().or_else(|| default.contact.clone());
            Some(Acme { directory: default.directory.clone(), contact, config })
        }
    }
}

/// Offers this node's own server as the cluster's default, until the node stops.
pub(crate) async fn share_server(cluster: Cluster, options: AcmeOptions) {
    if options.directory == AcmeDirectory::Inherited || cluster.role() != Role::Voter {
        return;
    }
    let own = select(&options, None).map(|Acme { directory, contact, config }| AcmeServer {
        directory,
        contact,
        needs_config: config.is_some(),
    });
    let command = Command::Ingress { command: Box::new(IngressCommand::Server(own.clone().map(Box::new))) };
    let mut changes = cluster.ledger().watch(&[Topic::Settings, Topic::Nodes]);
    loop {
        let me = cluster.me();
        let is_due = cluster.ledger().read(|it| it.has_safe_defaults() && it.replaces_acme_default(me, own.as_ref()));
        let continues = if is_due && cluster.submit(command.clone()).await.is_err() {
            sleep_or_shutdown(&cluster, RETRY_DELAY).await
        } else {
            matches!(cluster.unless_shutdown(changes.changed()).await, Some(Ok(())))
        };
        if !continues {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_without_its_own_setting_inherits() {
        let options = |directory| AcmeOptions::parse(directory, None).unwrap();
        let default =
            AcmeServer { directory: "https://a.example".into(), contact: Some("ann".into()), needs_config: false };
        assert_eq!(select(&options(None), None), None);
        assert_eq!(select(&options(Some("off")), Some(&default)), None);
        assert_eq!(select(&options(Some("https://b.example")), Some(&default)).unwrap().directory, "https://b.example");
        let inherited = select(&options(None), Some(&default)).unwrap();
        assert_eq!((&inherited.directory, &inherited.contact), (&default.directory, &default.contact));

        let with_providers = AcmeServer { needs_config: true, ..default };
        assert_eq!(select(&options(None), Some(&with_providers)), None);
        let configured = AcmeOptions { config: Some("/acme.toml".into()), ..options(None) };
        assert!(select(&configured, Some(&with_providers)).is_some());
    }
}
