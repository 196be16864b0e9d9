//! The record of a project, app, service or machine that has a standby at another site.

use fabric::MoveId;
use fabric::model::Name;
use rkyv::{Archive, Deserialize, Serialize};

use crate::ownership::OwnershipV1;

/// A unit that exists at two sites. Its workloads with volumes are in groups, each with its own ownership. This record
/// decides where the other services run, and which site may deploy.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SiteUnitV1 {
    /// The same at both sites.
    pub id: MoveId,
    /// The other site.
    pub site: Name,
    /// Whether a failback returns the unit to this site.
    pub is_home: bool,
    pub ownership: OwnershipV1,
    /// The names of the groups that move with the unit.
    pub groups: Vec<Name>,
    /// The services outside groups to start when this site becomes the primary.
    pub running: Vec<Name>,
    /// When this site last became the primary or was confirmed as such, in Unix milliseconds; 0 for never.
    pub confirmed_ms: u64,
}
pub type SiteUnit = SiteUnitV1;

impl SiteUnitV1 {
    /// The record can list this many names of the greatest length.
    pub const WORKLOADS_MAX: usize = 200;
}
