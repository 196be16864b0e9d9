//! Commands for linked sites: `site`, `standby`, and the flags that spread a workload over sites.

pub(crate) mod all;
pub(crate) mod deployments;
mod links;
pub(crate) mod proxy;
pub(crate) mod standbys;

pub(crate) use self::links::{SiteCommand, resume_links, run};
