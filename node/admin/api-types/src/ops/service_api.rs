//! The API that machines reach at their network's gateway.

/// The URL in a service's `SMARTNODE_SERVICE` environment variable.
#[derive(Debug, Clone)]
pub struct ServiceUrl {
    /// The address of the gateway.
    pub node: String,
    path: String,
}

impl ServiceUrl {
    pub fn parse(url: &str) -> Option<Self> {
        let (node, path) = url.split_at(url.find("/v1/")?);
        Some(ServiceUrl { node: node.to_owned(), path: path.to_owned() })
    }

    /// The path that upgrades to a port of the imported service. The admin API has no such operation.
    pub(crate) fn import_path(&self, port: u16) -> String {
        format!("{}/import/{port}", self.path)
    }
}
