//! Admin port configuration, including an operator-provided certificate.
#![expect(clippy::disallowed_methods, reason = "reads operator-provided files outside the disk abstraction")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fabric::CustomCertificate;
use smartnode_api::PortConfig;
use smartnode_cluster::Requests;
use smartnode_settings::admin_tls::AdminTls;
use smartnode_settings::config::NodeOptions;
use smartnode_settings::error::{CliError, Exit};

/// How often the certificate files are reloaded, so that a renewal needs no restart.
const RELOAD_INTERVAL: Duration = Duration::from_secs(600);

fn read_certificate([chain, key]: &[PathBuf; 2]) -> Result<CustomCertificate, CliError> {
    let bytes = |path: &Path| {
        let read_error = |error| CliError::new(Exit::Failed, format!("failed to read {}: {error}", path.display()));
        std::fs::read(path).map_err(|error| {
            read_error(error).hint(
                "specify both files with `--admin-tls CHAIN,KEY`, or use the cluster's certificate with `--admin-tls \
                 fabric`",
            )
        })
    };
    let chain_pem = smartnode_ingress::normalize_chain(&String::from_utf8_lossy(&bytes(chain)?));
    let key_pem = smartnode_ingress::normalize_key(&String::from_utf8_lossy(&bytes(key)?));
    CustomCertificate::from_pem(chain_pem.as_bytes(), key_pem.as_bytes()).map_err(|error| {
        let base = CliError::from_error(Exit::Usage, &error);
        CliError { cause: format!("failed to load {} and {}: {}", chain.display(), key.display(), base.cause), ..base }
            .hint("provide the certificate chain and its private key in PEM format")
    })
}

/// Loads the operator's certificate, if one is configured. The node must not start with an unusable one.
pub(crate) fn load_certificate(options: &NodeOptions) -> Result<Option<Arc<CustomCertificate>>, CliError> {
    options.admin_tls.0.as_ref().map(|files| read_certificate(files).map(Arc::new)).transpose()
}

/// Builds the admin port configuration and starts reloading its certificate files.
pub(crate) fn port_config(
    options: &NodeOptions,
    requests: &Requests,
    custom: Option<Arc<CustomCertificate>>,
) -> PortConfig {
    if let Some(custom) = &custom {
        tokio::spawn(reload(options.admin_tls.clone(), custom.clone()));
    }
    PortConfig {
        socket: Some(options.admin_socket.clone()),
        listen: Some(options.admin_listen),
        tls: Some(requests.cluster().transport().admin_tls(custom.clone())),
        custom_cert: custom,
        allowed_hosts: options.admin_names.clone(),
        page_handler: Some(smartnode_console::serve),
        relay: Some(Arc::new(requests.clone())),
    }
}

/// Reloads the certificate files periodically. Never returns.
async fn reload(AdminTls(files): AdminTls, current: Arc<CustomCertificate>) {
    let Some(files) = files else { return };
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        match read_certificate(&files) {
            Ok(new) => current.replace(&new),
            Err(error) => tracing::warn!(%error, "failed to reload the admin TLS certificate; keeping the current one"),
        }
    }
}

#[cfg(test)]
mod tests {
    use smartnode_settings::config::{NodeArgs, PathArgs};

    use super::*;

    #[test]
    fn a_node_does_not_start_with_a_certificate_that_cannot_be_used() {
        let data = tempfile::tempdir().unwrap();
        let paths = PathArgs { data_dir: Some(data.path().into()), config: None };
        let load = |admin_tls: &str| {
            let args = NodeArgs { admin_tls: Some(admin_tls.parse().unwrap()), ..NodeArgs::default() };
            load_certificate(&NodeOptions::resolve(&paths, args).unwrap())
        };
        assert!(load("fabric").unwrap().is_none());
        let chain = data.path().join("tls.crt");
        let both = format!("{},{}", chain.display(), chain.display());
        assert!(load(&both).unwrap_err().cause.contains("tls.crt"));
        std::fs::write(&chain, "no certificate").unwrap();
        let error = load(&both).unwrap_err();
        assert!(error.cause.contains("no PEM certificate found") && error.hint.is_some(), "{error}");
    }
}
