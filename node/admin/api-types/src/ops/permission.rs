//! The roles that may use an operation. Operators may do everything and are not listed.

use fabric::model::AccessRoleV1::{self as AccessRole, Admin, Auditor, Deployer, Member, Viewer};

/// Any token.
pub(super) const ALL: &[AccessRole] = &[Viewer, Deployer, Member, Admin, Auditor];
/// Roles that may view resources. Auditors see those of all tenants.
pub(super) const VIEW: &[AccessRole] = ALL;
/// Roles that may read user data such as logs and stored values. Excludes auditors, since the data can contain secrets.
pub(super) const READ: &[AccessRole] = &[Viewer, Deployer, Member, Admin];
/// Roles that may update existing resources.
pub(super) const DEPLOY: &[AccessRole] = &[Deployer, Member, Admin];
/// Roles with full access to the tenant's resources.
pub(super) const USE: &[AccessRole] = &[Member, Admin];
/// Roles that may manage the tenant itself.
pub(super) const MANAGE: &[AccessRole] = &[Admin];
/// Roles that may view who has access to the tenant.
pub(super) const VIEW_ACCESS: &[AccessRole] = &[Admin, Auditor];
/// Roles that may view the cluster.
pub(super) const VIEW_CLUSTER: &[AccessRole] = &[Auditor];
pub(super) const OPERATOR_ONLY: &[AccessRole] = &[];

/// The permission to apply a verb to a kind of resource. Handlers check resource ownership separately.
#[derive(Debug)]
pub struct Permission {
    /// The verb, as in `can-i exec machine`.
    pub verb: &'static str,
    pub kind: &'static str,
    /// Allowed roles, in addition to operators. The same for all operations with this verb and kind.
    pub roles: &'static [AccessRole],
    /// Whether service-scoped tokens may use the operation. Its handler checks that the resource is in their scope.
    pub allows_scoped: bool,
}

/// The operation needs no token.
pub(super) const PUBLIC: Option<Permission> = None;

pub(super) const fn allow(verb: &'static str, kind: &'static str, roles: &'static [AccessRole]) -> Option<Permission> {
    Some(Permission { verb, kind, roles, allows_scoped: false })
}

/// Like [`allow`], and includes service-scoped tokens.
pub(super) const fn allow_scoped(
    verb: &'static str,
    kind: &'static str,
    roles: &'static [AccessRole],
) -> Option<Permission> {
    Some(Permission { verb, kind, roles, allows_scoped: true })
}
