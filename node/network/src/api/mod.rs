//! The admin API for networks.

pub(crate) mod connectivity;
mod networks;
