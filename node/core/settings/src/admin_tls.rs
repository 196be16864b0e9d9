//! The `admin_tls` option, which selects the admin port's certificate. Pure.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Selects the node's own certificate, overriding any files saved by an earlier start.
const NODE_CERTIFICATE: &str = "cluster";
/// The former name of [`NODE_CERTIFICATE`]. It remains the saved form, so that earlier releases can read it.
const NODE_CERTIFICATE_SAVED: &str = "fabric";

/// Chain and key files of a certificate for clients that do not trust the cluster CA. With `None`, the admin port uses
/// only the node's own certificate, issued by that CA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AdminTls(pub Option<[PathBuf; 2]>);

impl AdminTls {
    pub fn map_paths(self, map: impl Fn(PathBuf) -> PathBuf) -> Self {
        AdminTls(self.0.map(|files| files.map(map)))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid TLS files {text:?}: expected CHAIN,KEY (such as tls.crt,tls.key) or {NODE_CERTIFICATE}")]
pub struct InvalidAdminTls {
    text: String,
}

impl FromStr for AdminTls {
    type Err = InvalidAdminTls;
    fn from_str(text: &str) -> Result<Self, InvalidAdminTls> {
        if text == NODE_CERTIFICATE || text == NODE_CERTIFICATE_SAVED {
            return Ok(AdminTls(None));
        }
        let files = text.split_once(',').map(|(chain, key)| [chain.trim(), key.trim()]);
        let files = files.filter(|files| files.iter().all(|file| !file.is_empty() && !file.contains(',')));
        let error = || InvalidAdminTls { text: text.to_owned() };
        files.map(|files| AdminTls(Some(files.map(PathBuf::from)))).ok_or_else(error)
    }
}

impl TryFrom<String> for AdminTls {
    type Error = InvalidAdminTls;
    fn try_from(text: String) -> Result<Self, InvalidAdminTls> {
        text.parse()
    }
}

impl fmt::Display for AdminTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some([chain, key]) => write!(f, "{},{}", chain.display(), key.display()),
            None => f.write_str(NODE_CERTIFICATE_SAVED),
        }
    }
}

impl From<AdminTls> for String {
    fn from(tls: AdminTls) -> String {
        tls.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_two_files_or_the_node_certificate() {
        for text in ["fabric", "/etc/tls.crt,/etc/tls.key"] {
            let parsed: AdminTls = text.parse().unwrap();
            assert_eq!((parsed.to_string().as_str(), parsed.0.is_none()), (text, text == NODE_CERTIFICATE_SAVED));
        }
        for bad in ["", "tls.crt", "tls.crt,", ",tls.key", "a,b,c", "on"] {
            assert!(bad.parse::<AdminTls>().is_err(), "{bad}");
        }
        let absolute = "a.crt, a.key".parse::<AdminTls>().unwrap().map_paths(|path| PathBuf::from("/etc").join(path));
        assert_eq!(absolute.to_string(), "/etc/a.crt,/etc/a.key");
    }
}
