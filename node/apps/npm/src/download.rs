//! Downloads a tarball, with or without npm.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs, io};

use ureq::tls::{Certificate, TlsConfig};

use crate::error::{InstallError, io_error};
use crate::lockfile::Package;

const DEFAULT_REGISTRY: &str = "https://registry.npmjs.org";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(300);
const TARBALL_BYTES_MAX: u64 = 64 << 20;

/// Downloads a package with `npm pack`, or directly from the registry if npm is not installed. If npm is installed but
/// fails, there is no direct download, because that would bypass the user's configured mirror.
pub(crate) fn download(package: &Package, scratch: &Path) -> Result<Vec<u8>, InstallError> {
    let mut npm = Command::new("npm");
    npm.args(["pack", "--ignore-scripts", "--no-update-notifier", "--loglevel=error"]);
    match npm.arg(package.spec()).current_dir(scratch).output() {
        Ok(output) if output.status.success() => {
            let path = scratch.join(package.file_name());
            fs::read(&path).map_err(io_error(&path))
        }
        Ok(output) => {
            let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            Err(InstallError::Npm { package: package.spec(), stderr })
        }
        // An unreadable folder in PATH turns "not found" into "permission denied".
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {
            let registry = env::var("npm_config_registry").or_else(|_| env::var("NPM_CONFIG_REGISTRY"));
            let url = package.url(registry.as_deref().unwrap_or(DEFAULT_REGISTRY));
            get(&url).map_err(|cause| InstallError::Http { package: package.spec(), cause: Box::new(cause) })
        }
        Err(cause) => Err(InstallError::Io { path: "npm".into(), cause }),
    }
}

/// Sends an HTTP GET, using the host's CA certificates and proxy environment variables.
#[expect(deprecated, reason = "the same provider as in the fabric package")]
fn get(url: &str) -> Result<Vec<u8>, ureq::Error> {
    let roots = rustls_native_certs::load_native_certs().certs;
    let tls = TlsConfig::builder()
        .root_certs(roots.iter().map(|root| Certificate::from_der(root).to_owned()).into())
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = ureq::Agent::config_builder()
        .tls_config(tls.build())
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_global(Some(DOWNLOAD_TIMEOUT));
    config.build().new_agent().get(url).call()?.body_mut().with_config().limit(TARBALL_BYTES_MAX).read_to_vec()
}
