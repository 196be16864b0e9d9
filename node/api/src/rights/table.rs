//! The permission table: the only definition of what each role may do.
//!
//! A rule has a verb, a resource kind, the allowed roles and the operations that it covers. Operators may do everything
//! and are not listed. An operation without a rule would be restricted to operators, but a test requires every
//! operation to have one. Resource ownership is checked separately by [`super::check_tenant`].

use fabric::model::AccessRoleV1::{self as AccessRole, Admin, Auditor, Deployer, Member, Viewer};

/// Any token.
const ALL: &[AccessRole] = &[Viewer, Deployer, Member, Admin, Auditor];
/// Roles that may view resources. Auditors see those of all tenants.
const VIEW: &[AccessRole] = ALL;
/// Roles that may read user data such as logs and stored values. Excludes auditors, since the data can contain secrets.
const READ: &[AccessRole] = &[Viewer, Deployer, Member, Admin];
/// Roles that may update existing resources.
const DEPLOY: &[AccessRole] = &[Deployer, Member, Admin];
/// Roles with full access to the tenant's resources.
const USE: &[AccessRole] = &[Member, Admin];
/// Roles that may manage the tenant itself.
const MANAGE: &[AccessRole] = &[Admin];
/// Roles that may view the cluster.
const VIEW_CLUSTER: &[AccessRole] = &[Auditor];
const OPERATOR_ONLY: &[AccessRole] = &[];

/// The permission to apply a verb to a kind of resource.
#[derive(Debug)]
pub(crate) struct Rule {
    /// The verb, as in `can-i exec machine`.
    pub verb: &'static str,
    pub kind: &'static str,
    /// Allowed roles, in addition to operators.
    pub roles: &'static [AccessRole],
    /// Method and path of each operation, as in the OpenAPI document.
    pub operations: &'static [&'static str],
}

const fn rule(
    verb: &'static str,
    kind: &'static str,
    roles: &'static [AccessRole],
    operations: &'static [&'static str],
) -> Rule {
    Rule { verb, kind, roles, operations }
}

pub(crate) const RULES: &[Rule] = &[
    rule("see", "machine", VIEW, &["GET /v1/tenants/{tenant}/machines", "GET /v1/tenants/{tenant}/machines/{name}"]),
    rule("logs", "machine", READ, &["GET /v1/tenants/{tenant}/machines/{name}/logs"]),
    rule("trace", "machine", READ, &["GET /v1/tenants/{tenant}/machines/{name}/trace"]),
    rule("create", "machine", USE, &["POST /v1/tenants/{tenant}/machines"]),
    rule("update", "machine", DEPLOY, &["PATCH /v1/tenants/{tenant}/machines/{name}"]),
    rule("start", "machine", DEPLOY, &["POST /v1/tenants/{tenant}/machines/{name}/start"]),
    rule("stop", "machine", DEPLOY, &["POST /v1/tenants/{tenant}/machines/{name}/stop"]),
    rule("restart", "machine", DEPLOY, &["POST /v1/tenants/{tenant}/machines/{name}/restart"]),
    rule("delete", "machine", USE, &["DELETE /v1/tenants/{tenant}/machines/{name}"]),
    rule(
        "exec",
        "machine",
        USE,
        &["POST /v1/tenants/{tenant}/machines/{name}/exec", "GET /v1/tenants/{tenant}/machines/{name}/exec"],
    ),
    rule(
        "console",
        "machine",
        USE,
        &["POST /v1/tenants/{tenant}/machines/{name}/console", "GET /v1/tenants/{tenant}/machines/{name}/console"],
    ),
    rule("cp", "machine", USE, &["POST /v1/tenants/{tenant}/machines/{name}/copy"]),
    rule("forward", "machine", USE, &["POST /v1/tenants/{tenant}/machines/{name}/forward"]),
    rule("firewall", "machine", USE, &["PUT /v1/tenants/{tenant}/machines/{name}/firewall"]),
    rule(
        "move",
        "machine",
        USE,
        &["POST /v1/tenants/{tenant}/machines/{name}/move", "DELETE /v1/tenants/{tenant}/machines/{name}/move"],
    ),
    rule("see", "service", VIEW, &["GET /v1/tenants/{tenant}/services", "GET /v1/tenants/{tenant}/services/{name}"]),
    rule("logs", "service", READ, &["GET /v1/tenants/{tenant}/services/{name}/logs"]),
    rule("create", "service", USE, &["POST /v1/tenants/{tenant}/services"]),
    rule("update", "service", DEPLOY, &["PATCH /v1/tenants/{tenant}/services/{name}"]),
    rule("restart", "service", DEPLOY, &["POST /v1/tenants/{tenant}/services/{name}/restart"]),
    rule("start", "service", DEPLOY, &["POST /v1/tenants/{tenant}/services/{name}/start"]),
    rule("stop", "service", DEPLOY, &["POST /v1/tenants/{tenant}/services/{name}/stop"]),
    rule("rollback", "service", DEPLOY, &["POST /v1/tenants/{tenant}/services/{name}/rollback"]),
    rule("resume", "service", DEPLOY, &["POST /v1/tenants/{tenant}/services/{name}/resume"]),
    rule("rotate-token", "service", DEPLOY, &["POST /v1/tenants/{tenant}/services/{name}/rotate-token"]),
    rule("run", "service", DEPLOY, &["POST /v1/tenants/{tenant}/services/{name}/run"]),
    rule("delete", "service", USE, &["DELETE /v1/tenants/{tenant}/services/{name}"]),
    rule("see", "project", VIEW, &["GET /v1/tenants/{tenant}/projects", "GET /v1/tenants/{tenant}/projects/{name}"]),
    rule("read", "project", READ, &["GET /v1/tenants/{tenant}/projects/{name}/versions/{version}"]),
    rule("logs", "project", READ, &["GET /v1/tenants/{tenant}/projects/{name}/logs"]),
    rule("deploy", "project", DEPLOY, &["PUT /v1/tenants/{tenant}/projects/{name}"]),
    rule("restart", "project", DEPLOY, &["POST /v1/tenants/{tenant}/projects/{name}/restart"]),
    rule("start", "project", DEPLOY, &["POST /v1/tenants/{tenant}/projects/{name}/start"]),
    rule("stop", "project", DEPLOY, &["POST /v1/tenants/{tenant}/projects/{name}/stop"]),
    rule("rollback", "project", DEPLOY, &["POST /v1/tenants/{tenant}/projects/{name}/rollback"]),
    rule(
        "delete",
        "project",
        USE,
        &["DELETE /v1/tenants/{tenant}/projects/{name}", "POST /v1/tenants/{tenant}/projects/{name}/down"],
    ),
    rule("see", "app", VIEW, &["GET /v1/tenants/{tenant}/apps", "GET /v1/tenants/{tenant}/apps/{name}"]),
    rule("logs", "app", READ, &["GET /v1/tenants/{tenant}/apps/{name}/logs"]),
    rule("deploy", "app", DEPLOY, &["PUT /v1/tenants/{tenant}/apps/{name}"]),
    rule("rollback", "app", DEPLOY, &["POST /v1/tenants/{tenant}/apps/{name}/rollback"]),
    rule("traffic", "app", DEPLOY, &["PUT /v1/tenants/{tenant}/apps/{name}/traffic"]),
    rule("schedule", "app", USE, &["PUT /v1/tenants/{tenant}/apps/{name}/schedules"]),
    rule(
        "secrets",
        "app",
        USE,
        &[
            "PUT /v1/tenants/{tenant}/apps/{name}/secrets/{key}",
            "DELETE /v1/tenants/{tenant}/apps/{name}/secrets/{key}",
        ],
    ),
    rule("delete", "app", USE, &["DELETE /v1/tenants/{tenant}/apps/{name}"]),
    rule("send", "chunk", DEPLOY, &["POST /v1/tenants/{tenant}/chunks", "PUT /v1/tenants/{tenant}/chunks/{digest}"]),
    rule("see", "image", VIEW, &["GET /v1/tenants/{tenant}/images", "GET /v1/tenants/{tenant}/images/{name}"]),
    rule("create", "image", OPERATOR_ONLY, &["POST /v1/tenants/{tenant}/images"]),
    rule(
        "pull",
        "image",
        DEPLOY,
        &["POST /v1/tenants/{tenant}/images/{name}/pull", "POST /v1/tenants/{tenant}/images/{name}/check"],
    ),
    rule(
        "import",
        "image",
        DEPLOY,
        &["POST /v1/tenants/{tenant}/archives", "POST /v1/tenants/{tenant}/images/{name}/import"],
    ),
    rule("export", "image", DEPLOY, &["GET /v1/tenants/{tenant}/images/{name}/archive"]),
    rule("prefetch", "image", USE, &["POST /v1/tenants/{tenant}/images/{name}/prefetch"]),
    rule(
        "delete",
        "image",
        USE,
        &["DELETE /v1/tenants/{tenant}/images/{name}", "POST /v1/tenants/{tenant}/prune-images"],
    ),
    rule("see", "registry", VIEW, &["GET /v1/tenants/{tenant}/registries"]),
    rule("set", "registry", USE, &["PUT /v1/tenants/{tenant}/registries/{registry}"]),
    rule("delete", "registry", USE, &["DELETE /v1/tenants/{tenant}/registries/{registry}"]),
    rule("see", "volume", VIEW, &["GET /v1/tenants/{tenant}/volumes", "GET /v1/tenants/{tenant}/volumes/{name}"]),
    rule("create", "volume", USE, &["POST /v1/tenants/{tenant}/volumes"]),
    rule("update", "volume", USE, &["PATCH /v1/tenants/{tenant}/volumes/{name}"]),
    rule("restore", "volume", USE, &["POST /v1/tenants/{tenant}/volumes/{name}/restore"]),
    rule("repair", "volume", USE, &["POST /v1/tenants/{tenant}/volumes/{name}/repair"]),
    rule("move", "volume", USE, &["POST /v1/tenants/{tenant}/volumes/{name}/move"]),
    rule("delete", "volume", USE, &["DELETE /v1/tenants/{tenant}/volumes/{name}"]),
    rule(
        "backup",
        "volume",
        OPERATOR_ONLY,
        &["POST /v1/tenants/{tenant}/volumes/{name}/backup", "POST /v1/tenants/{tenant}/volumes/{name}/schedule"],
    ),
    rule("see", "backup", VIEW, &["GET /v1/tenants/{tenant}/volumes/{name}/backups"]),
    // A new backup expires the oldest one.
    rule("create", "backup", MANAGE, &["POST /v1/tenants/{tenant}/volumes/{name}/backups"]),
    rule("restore", "backup", USE, &["POST /v1/tenants/{tenant}/volumes/{name}/backups/restore"]),
    rule("import", "volume", OPERATOR_ONLY, &["POST /v1/tenants/{tenant}/volumes/{name}/content"]),
    rule("see", "kept-volume", VIEW, &["GET /v1/kept-volumes"]),
    rule("restore", "kept-volume", USE, &["POST /v1/kept-volumes/{id}/restore"]),
    rule("delete", "kept-volume", USE, &["DELETE /v1/kept-volumes/{id}"]),
    rule("adopt", "kept-volume", OPERATOR_ONLY, &["POST /v1/kept-volumes"]),
    rule("see", "disk", VIEW, &["GET /v1/disks"]),
    rule("restore", "disk", USE, &["POST /v1/disks/{id}/restore"]),
    rule("delete", "disk", USE, &["DELETE /v1/disks/{id}"]),
    rule("abandon", "disk", USE, &["POST /v1/tenants/{tenant}/machines/{name}/abandon-disk"]),
    rule("see", "network", VIEW, &["GET /v1/tenants/{tenant}/networks", "GET /v1/tenants/{tenant}/networks/{name}"]),
    rule("create", "network", USE, &["POST /v1/tenants/{tenant}/networks"]),
    rule("firewall", "network", USE, &["PUT /v1/tenants/{tenant}/networks/{name}/firewall"]),
    rule("delete", "network", USE, &["DELETE /v1/tenants/{tenant}/networks/{name}"]),
    rule("route", "network", USE, &["PUT /v1/tenants/{tenant}/networks/{name}/routes"]),
    rule(
        "float",
        "network",
        USE,
        &["PUT /v1/tenants/{tenant}/floating/{name}", "DELETE /v1/tenants/{tenant}/floating/{name}"],
    ),
    rule("see", "vpn", VIEW, &["GET /v1/tenants/{tenant}/vpn-clients"]),
    rule("create", "vpn", USE, &["POST /v1/tenants/{tenant}/vpn-clients"]),
    rule("delete", "vpn", USE, &["DELETE /v1/tenants/{tenant}/vpn-clients/{name}"]),
    rule("see", "secret", VIEW, &["GET /v1/tenants/{tenant}/secrets", "GET /v1/tenants/{tenant}/secrets/{name}"]),
    rule("set", "secret", USE, &["PUT /v1/tenants/{tenant}/secrets/{name}"]),
    rule("delete", "secret", USE, &["DELETE /v1/tenants/{tenant}/secrets/{name}"]),
    rule("rotate", "secret", OPERATOR_ONLY, &["POST /v1/secrets/rotate"]),
    rule("see", "key", READ, &["GET /v1/tenants/{tenant}/kv/{name}", "GET /v1/tenants/{tenant}/kv/{name}/value"]),
    rule("set", "key", USE, &["PUT /v1/tenants/{tenant}/kv/{name}/value"]),
    rule("delete", "key", USE, &["DELETE /v1/tenants/{tenant}/kv/{name}/value"]),
    rule("see", "domain", VIEW, &["GET /v1/tenants/{tenant}/domains"]),
    rule(
        "see",
        "certificate",
        VIEW,
        &["GET /v1/tenants/{tenant}/certificates", "GET /v1/tenants/{tenant}/certificates/{domain}"],
    ),
    rule("set", "certificate", USE, &["PUT /v1/tenants/{tenant}/certificates/{domain}"]),
    rule("delete", "certificate", USE, &["DELETE /v1/tenants/{tenant}/certificates/{domain}"]),
    rule("see", "owned-domain", VIEW, &["GET /v1/tenants/{tenant}/owned-domains"]),
    rule("add", "owned-domain", USE, &["PUT /v1/tenants/{tenant}/owned-domains/{domain}"]),
    rule("remove", "owned-domain", MANAGE, &["DELETE /v1/tenants/{tenant}/owned-domains/{domain}"]),
    rule("see", "tenant", VIEW, &["GET /v1/tenants", "GET /v1/tenants/{tenant}"]),
    rule("create", "tenant", MANAGE, &["POST /v1/tenants"]),
    rule("update", "tenant", MANAGE, &["PATCH /v1/tenants/{tenant}"]),
    rule("delete", "tenant", MANAGE, &["DELETE /v1/tenants/{tenant}", "POST /v1/tenants/{tenant}/purge"]),
    rule("see", "member", VIEW, &["GET /v1/tenants/{tenant}/members"]),
    rule("add", "member", MANAGE, &["PUT /v1/tenants/{tenant}/members/{name}"]),
    rule("remove", "member", MANAGE, &["DELETE /v1/tenants/{tenant}/members/{name}"]),
    rule("see", "token", &[Admin, Auditor], &["GET /v1/api-tokens"]),
    rule("create", "token", MANAGE, &["POST /v1/api-tokens"]),
    rule("revoke", "token", MANAGE, &["DELETE /v1/api-tokens/{id}"]),
    rule(
        "see",
        "history",
        VIEW,
        &[
            "GET /v1/tenants/{tenant}/history",
            "GET /v1/tenants/{tenant}/services/{name}/history",
            "GET /v1/tenants/{tenant}/machines/{name}/history",
        ],
    ),
    rule("search", "log", READ, &["GET /v1/tenants/{tenant}/logs"]),
    rule("see", "log-retention", VIEW, &["GET /v1/tenants/{tenant}/log-retention"]),
    rule("update", "log-retention", MANAGE, &["PUT /v1/tenants/{tenant}/log-retention"]),
    rule("see", "sink", VIEW, &["GET /v1/sinks"]),
    rule("create", "sink", MANAGE, &["PUT /v1/sinks/{name}"]),
    rule("test", "sink", USE, &["POST /v1/sinks/{name}/test"]),
    rule("delete", "sink", MANAGE, &["DELETE /v1/sinks/{name}"]),
    rule("see", "alarm", VIEW, &["GET /v1/alarms"]),
    rule("mute", "alarm", USE, &["POST /v1/alarms/mute", "POST /v1/alerts/acknowledge"]),
    rule("see", "usage", VIEW, &["GET /v1/usage"]),
    rule("update", "price", OPERATOR_ONLY, &["PUT /v1/prices"]),
    rule("update", "budget", MANAGE, &["PUT /v1/tenants/{tenant}/budget", "DELETE /v1/tenants/{tenant}/budget"]),
    rule("see", "ca", VIEW_CLUSTER, &["GET /v1/ca"]),
    rule("rotate", "ca", OPERATOR_ONLY, &["POST /v1/ca/rotate", "POST /v1/ca/retire"]),
    rule("see", "acme-dns", VIEW_CLUSTER, &["GET /v1/acme-dns"]),
    rule("update", "acme-dns", OPERATOR_ONLY, &["PUT /v1/acme-dns", "DELETE /v1/acme-dns"]),
    rule("see", "sso", VIEW_CLUSTER, &["GET /v1/sso"]),
    rule("update", "sso", OPERATOR_ONLY, &["PUT /v1/sso", "DELETE /v1/sso"]),
    rule("update", "door", USE, &["PUT /v1/tenants/{tenant}/domains/{domain}/login"]),
    rule("see", "event", VIEW, &["GET /v1/events"]),
    rule("see", "audit", VIEW_CLUSTER, &["GET /v1/audit", "GET /v1/audit/denied"]),
    rule("see", "operation", VIEW, &["GET /v1/operations", "GET /v1/operations/{id}"]),
    rule("cancel", "operation", DEPLOY, &["DELETE /v1/operations/{id}"]),
    rule("see", "join-token", VIEW_CLUSTER, &["GET /v1/tokens"]),
    rule("create", "join-token", OPERATOR_ONLY, &["POST /v1/tokens"]),
    rule("revoke", "join-token", OPERATOR_ONLY, &["DELETE /v1/tokens/{id}"]),
    rule("see", "node", VIEW_CLUSTER, &["GET /v1/nodes", "GET /v1/nodes/{node}", "GET /v1/nodes/{node}/history"]),
    rule("cordon", "node", OPERATOR_ONLY, &["POST /v1/nodes/{node}/cordon", "POST /v1/nodes/{node}/uncordon"]),
    rule("drain", "node", OPERATOR_ONLY, &["POST /v1/nodes/{node}/drain"]),
    rule("update", "node", OPERATOR_ONLY, &["PATCH /v1/nodes/{node}"]),
    rule("relocate", "node", OPERATOR_ONLY, &["POST /v1/relocate"]),
    rule("promote", "node", OPERATOR_ONLY, &["PUT /v1/nodes/{node}/role"]),
    rule("dedicate", "node", OPERATOR_ONLY, &["PUT /v1/nodes/{node}/tenant"]),
    rule("balance", "node", OPERATOR_ONLY, &["POST /v1/balance", "PUT /v1/balance"]),
    rule("remove", "node", OPERATOR_ONLY, &["DELETE /v1/nodes/{node}"]),
    rule("stop", "node", OPERATOR_ONLY, &["POST /v1/self/stop", "POST /v1/self/leave"]),
    rule("see", "cluster", VIEW_CLUSTER, &["GET /v1/status", "GET /metrics", "GET /v1/backup", "GET /v1/history"]),
    rule("backup", "cluster", OPERATOR_ONLY, &["POST /v1/backup", "PUT /v1/backup"]),
    rule("recover", "cluster", OPERATOR_ONLY, &["POST /v1/self/recover"]),
    rule("begin", "session", ALL, &["POST /v1/session", "POST /v1/session/codes"]),
    rule("end", "session", ALL, &["DELETE /v1/session"]),
    rule("see", "right", ALL, &["GET /v1/whoami", "GET /v1/whoami/can", "GET /v1/version"]),
];

/// Operations available to service-scoped tokens. Handlers additionally check that the requested resource is in the
/// token's scope.
pub(crate) const SERVICE_SCOPED_OPERATIONS: &[&str] = &[
    "GET /v1/tenants/{tenant}/services/{name}",
    "PATCH /v1/tenants/{tenant}/services/{name}",
    "POST /v1/tenants/{tenant}/services/{name}/rollback",
    "POST /v1/tenants/{tenant}/services/{name}/resume",
    "POST /v1/tenants/{tenant}/services/{name}/run",
    "POST /v1/tenants/{tenant}/services/{name}/restart",
    "POST /v1/tenants/{tenant}/services/{name}/start",
    "POST /v1/tenants/{tenant}/services/{name}/stop",
    "POST /v1/tenants/{tenant}/services/{name}/rotate-token",
    "GET /v1/tenants/{tenant}/services/{name}/logs",
    "GET /v1/tenants/{tenant}/services/{name}/history",
    "GET /v1/tenants/{tenant}/machines/{name}/history",
    "GET /v1/tenants/{tenant}/machines/{name}",
    "GET /v1/tenants/{tenant}/machines/{name}/logs",
    "POST /v1/tenants/{tenant}/machines/{name}/restart",
    "GET /v1/tenants/{tenant}/images",
    "GET /v1/tenants/{tenant}/images/{name}",
    "POST /v1/tenants/{tenant}/images/{name}/pull",
    "GET /v1/operations/{id}",
    "DELETE /v1/operations/{id}",
    "GET /v1/whoami",
    "GET /v1/whoami/can",
];
