//! The admin API for networks.

mod connectivity;
mod networks;
