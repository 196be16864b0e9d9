//! The options of the admin port, and the certificate that an operator has given it.
#![expect(clippy::disallowed_methods, reason = "reads files of the operator, which no seam covers")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fabric::transport::{GivenCertificate, Transport};
use smartnode_api::PortConfig;
use smartnode_settings::admin::AdminTls;
use smartnode_settings::config::NodeOptions;
use smartnode_settings::error::{CliError, Exit};

/// How often the files of a given certificate are read again, so that a renewed one needs no restart.
const LOOK: Duration = Duration::from_secs(600);

fn read([chain, key]: &[PathBuf; 2]) -> Result<GivenCertificate, CliError> {
    let bytes = |path: &Path| {
        let cannot = |error| CliError::new(Exit::Failed, format!("cannot read {}: {error}", path.display()));
        std::fs::read(path)
            .map_err(|error| cannot(error).hint("name both files by --admin-tls CHAIN,KEY, or: --admin-tls fabric"))
    };
    GivenCertificate::read(&bytes(chain)?, &bytes(key)?).map_err(|error| {
        let refused = CliError::of(Exit::Usage, &error);
        CliError { cause: format!("{} and {}: {}", chain.display(), key.display(), refused.cause), ..refused }
            .hint("both are PEM: the certificate with those of its issuers, and its key")
    })
}

/// Reads the given certificate. The node must not start with one that cannot be used.
///
/// # Errors
/// With the file and what is wrong with it.
pub fn given(options: &NodeOptions) -> Result<Option<Arc<GivenCertificate>>, CliError> {
    options.admin_tls.0.as_ref().map(|files| read(files).map(Arc::new)).transpose()
}

/// The options of the admin port. From now on it follows the files of its certificate.
pub fn port(options: &NodeOptions, transport: &Transport, given: Option<Arc<GivenCertificate>>) -> PortConfig {
    if let Some(given) = &given {
        tokio::spawn(follow(options.admin_tls.clone(), given.clone()));
    }
    PortConfig {
        socket: Some(options.admin_socket.clone()),
        listen: Some(options.admin_listen),
        tls: Some(transport.admin_tls(given.clone())),
        given,
        names: options.admin_names.clone(),
        pages: Some(smartnode_console::answer),
    }
}

/// Presents what is in the files, whenever that changes. Never returns.
async fn follow(AdminTls(files): AdminTls, given: Arc<GivenCertificate>) {
    let Some(files) = files else { return };
    loop {
        tokio::time::sleep(LOOK).await;
        match read(&files) {
            Ok(new) => given.replace(&new),
            Err(error) => tracing::warn!(%error, "the admin port keeps its certificate"),
        }
    }
}

#[cfg(test)]
mod tests {
    use smartnode_settings::config::{NodeArgs, PlaceArgs};

    use super::*;

    #[test]
    fn a_node_does_not_start_with_a_certificate_that_cannot_be_used() {
        let data = tempfile::tempdir().unwrap();
        let place = PlaceArgs { data_dir: Some(data.path().into()), config: None };
        let with = |admin_tls: &str| {
            let args = NodeArgs { admin_tls: Some(admin_tls.parse().unwrap()), ..NodeArgs::default() };
            given(&NodeOptions::resolve(&place, args).unwrap())
        };
        assert!(with("fabric").unwrap().is_none());
        let chain = data.path().join("tls.crt");
        let both = format!("{},{}", chain.display(), chain.display());
        assert!(with(&both).unwrap_err().cause.contains("tls.crt"));
        std::fs::write(&chain, "no certificate").unwrap();
        let error = with(&both).unwrap_err();
        assert!(error.cause.contains("no certificate in it") && error.hint.is_some(), "{error}");
    }
}
