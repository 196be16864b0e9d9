//! Operations on site links, deployments at other sites and standbys.

use super::content::{Empty, Item, Json, Page};
use super::options::{ListOptions, ReadOptions, WriteOptions};
use super::permission::{OPERATOR_ONLY, USE, VIEW, allow};
use crate::types;

operations! {
    tag: "sites";

    /// List the linked sites and open invitations.
    ///
    /// A tenant's token lists the sites that grant access to its tenant.
    ///
    /// To send any request to a linked site, put `/v1/sites/SITE` before its path. It then has the lesser of the caller's
    /// role and the role in that site's grant. With `all` as the site, a list request returns the items of all sites, each
    /// with an `at_site` field, and `missing_sites` maps the sites that failed to the reason.
    ListSites() = GET "/v1/sites" {
        id: "list", permission: allow("see", "site", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::Site>,
    }

    /// Get a linked site.
    GetSite(site: &str) = GET "/v1/sites/{site}" {
        id: "inspect", permission: allow("see", "site", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::Site>,
    }

    /// List the services, projects, apps and exports that this site keeps up to date at others.
    ListSiteDeployments(tenant: &str) = GET "/v1/tenants/{tenant}/site-deployments" {
        id: "list_deployments", permission: allow("see", "site", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::SiteDeployment>,
    }

    /// Get the progress of a deployment at its other sites.
    GetSiteDeployment(tenant: &str, kind: types::SiteDeploymentKind, name: &str) =
        GET "/v1/tenants/{tenant}/site-deployments/{kind}/{name}" {
        id: "inspect_deployment", permission: allow("see", "site", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::SiteDeployment>,
    }

    /// Get the sites that serve a domain's requests.
    GetDomainSites(tenant: &str, domain: &str) = GET "/v1/tenants/{tenant}/domains/{domain}/sites" {
        id: "domain_sites", permission: allow("see", "site", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Json<types::DomainSites>,
    }

    /// Choose the sites of a service, project, app or export.
    ///
    /// This site then sends each later change to them. A dry run does not require the resource to exist.
    PutSiteDeployment(tenant: &str, kind: types::SiteDeploymentKind, name: &str) =
        PUT "/v1/tenants/{tenant}/site-deployments/{kind}/{name}" {
        id: "put_deployment", permission: allow("deploy", "site", USE), options: [WriteOptions],
        request: Json<types::PutSiteDeployment>, response: 200 Json<types::SiteDeployment>,
    }

    /// Set the sites to which a domain's requests go when no local machine is ready.
    SetDomainSites(tenant: &str, domain: &str) = PUT "/v1/tenants/{tenant}/domains/{domain}/sites" {
        id: "set_domain_sites", permission: allow("deploy", "site", USE), options: [WriteOptions],
        request: Json<types::DomainSites>, response: 200 Json<types::DomainSites>,
    }

    /// Create a one-time token with which another cluster links itself to this one. Operators only.
    InviteSite(site: &str) = POST "/v1/sites/{site}/invite" {
        id: "invite", permission: allow("link", "site", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::InviteSite>, response: 200 Json<types::SiteInvitation>,
    }

    /// Link this cluster to the one that issued a token. Safe to repeat. Operators only.
    LinkSite(site: &str) = POST "/v1/sites/{site}/link" {
        id: "link", permission: allow("link", "site", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::LinkSite>, response: 200 Json<types::Site>,
    }

    /// Change a site's grant or addresses. Operators only.
    UpdateSite(site: &str) = PATCH "/v1/sites/{site}" {
        id: "update", permission: allow("link", "site", OPERATOR_ONLY), options: [WriteOptions],
        request: Json<types::UpdateSite>, response: 200 Json<types::Site>,
    }

    /// Remove a link or an invitation. No workload or data is deleted at either site. Operators only.
    UnlinkSite(site: &str) = DELETE "/v1/sites/{site}" {
        id: "unlink", permission: allow("link", "site", OPERATOR_ONLY), options: [WriteOptions], query: UnlinkSiteQuery,
        request: Empty, response: 204 Empty = "Unlinked",
    }

    /// List the machines that have a standby at another site, or are one.
    ListStandbys(tenant: &str) = GET "/v1/tenants/{tenant}/standbys" {
        id: "list_standbys", permission: allow("see", "standby", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::Standby>,
    }

    /// Get a standby by the name of one of its machines.
    GetStandby(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/standbys/{name}" {
        id: "inspect_standby", permission: allow("see", "standby", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Item<types::Standby>,
    }

    /// Keep a copy of a machine, its placement group and their volumes at another site.
    ///
    /// The operation ends with the first complete sync.
    PutStandby(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/standbys/{name}" {
        id: "put_standby", permission: allow("create", "standby", USE), options: [WriteOptions],
        request: Json<types::PutStandby>, response: 202 Json<types::Operation>,
    }

    /// Make a standby the primary.
    ///
    /// Unless forced, the primary stops first and no write is lost. Either site accepts the request.
    PromoteStandby(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/standbys/{name}/promote" {
        id: "promote_standby", permission: allow("promote", "standby", USE), options: [WriteOptions],
        request: Json<types::PromoteStandby>, response: 202 Json<types::Operation>,
    }

    /// List the checkpoints of a standby, at its own site.
    ListStandbyCheckpoints(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/standbys/{name}/checkpoints" {
        id: "list_standby_checkpoints", permission: allow("see", "standby", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Json<types::StandbyCheckpoints>,
    }

    /// Create ordinary volumes from a checkpoint of a standby, at its own site.
    ///
    /// All volumes are from one instant, and syncs continue meanwhile.
    CloneStandby(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/standbys/{name}/clone" {
        id: "clone_standby", permission: allow("create", "standby", USE), options: [WriteOptions],
        request: Json<types::CloneStandby>, response: 202 Json<types::Operation>,
    }

    /// Delete the standby's machines and volumes, at whichever site they are. The primary is unaffected.
    DeleteStandby(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/standbys/{name}" {
        id: "delete_standby", permission: allow("delete", "standby", USE), options: [WriteOptions],
        query: DeleteStandbyQuery,
        request: Empty, response: 204 Empty = "The deletion has started",
    }
}

parameters! {
    /// Parameters of [`UnlinkSite`].
    pub struct UnlinkSiteQuery {
        /// Unlink even if standbys use the link
        Optional FORCE: bool = "force";
    }

    /// Parameters of [`DeleteStandby`].
    pub struct DeleteStandbyQuery {
        /// Change only this site if the other does not respond
        Optional FORCE: bool = "force";
    }
}
