//! The tenants that a command covers when `--tenant` is not given.

use smartnode_api_types::client::Client;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_settings::error::Result;

use crate::lists::list_all;
use crate::session::Session;

/// Makes the token's own tenant the default.
pub(crate) async fn use_token_tenant(session: &mut Session) -> Result<()> {
    if session.global.tenant.is_none() && session.has_api_token {
        // The token belongs to this site, whichever site the command is for.
        let site = session.client.site.take();
        session.global.default_tenant = session.client.call(ops::WhoAmI::at()).await?.tenant;
        session.client.site = site;
    }
    Ok(())
}

/// Fails if the client's tenant does not exist. Lists that merely filter by tenant do not check that, since events and
/// disks outlive their tenant.
pub(crate) async fn check_tenant(mut client: Client) -> Result<()> {
    let Some(get) = client.tenant.as_deref().map(ops::GetTenant::at) else { return Ok(()) };
    if !client.call(get.clone()).await.is_err_and(|failure| failure.class == Class::NotFound) {
        return Ok(());
    }
    // The tenant may have just been created.
    match client.call(get.linearizable()).await {
        Err(failure) if failure.class == Class::NotFound => Err(failure.into()),
        _ => Ok(()),
    }
}

/// The tenants whose resources of one kind `top` lists: all, unless a flag, context or token selects one.
pub(crate) async fn listed_tenants(session: &mut Session, kind: &str) -> Result<Vec<String>> {
    if session.global.tenant.is_some() || session.global.default_tenant.is_some() || kind == "node" {
        return Ok(vec![session.global.tenant().to_owned()]);
    }
    let all = list_all(session, ops::ListTenants::at().full_page()).await?.items;
    Ok(all.into_iter().filter(|it| kind != "machine" || it.used.machines > 0).map(|it| it.name).collect())
}

/// `TENANT/NAME` for a resource outside the current tenant.
pub(crate) fn qualified_name(session: &Session, tenant: &str, name: &str) -> String {
    if tenant == session.global.tenant() { name.to_owned() } else { format!("{tenant}/{name}") }
}

/// Splits a [`qualified_name`] into tenant and name.
pub(crate) fn split_name<'a>(session: &'a Session, name: &'a str) -> (&'a str, &'a str) {
    name.split_once('/').unwrap_or((session.global.tenant(), name))
}
