//! The fake node has no linked sites.

use super::*;

fn missing<T>(name: impl ToString) -> Result<T> {
    Err(Failure::not_found("site", name))
}

#[async_trait]
impl SiteBackend for Fake {
    fn is_local_site(&self, site: &str) -> bool {
        site == crate::types::LOCAL_SITE
    }
    fn site_names(&self, _: &Caller, _: Option<&Name>) -> (String, Vec<String>) {
        (crate::types::LOCAL_SITE.into(), Vec::new())
    }
    async fn connect_site(&self, _: &Caller, site: &str, _: Option<&Name>) -> Result<Duplex> {
        missing(site)
    }
    async fn connect_import(&self, _: &Name, service: &Name, _: u16) -> Result<Duplex> {
        Err(Failure::not_found("import", service))
    }
    async fn move_to_site(
        &self,
        _: &Write,
        _: (&Name, &Name),
        site: &str,
        _: Option<std::time::Duration>,
    ) -> Result<OperationView> {
        missing(site)
    }
}
