//! A network on a host's LAN. Its machines have cards of their own there, so the node carries, filters and answers nothing.

use std::os::fd::OwnedFd;

use async_trait::async_trait;
use fabric::human::with_causes;
use fabric::ids::MachineId;
use fabric::model::Vni;
use netvirt::directory::Network;
use netvirt::names::Names;
use netvirt::netns::Netns;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{Guarded, Port, Service, Tagged, Way, attach_to_lan};

use super::Switch;

/// Such a network on this host.
pub(super) struct Lan(pub(super) Network);

impl Bridge for Lan {
    fn deliver(&self, _: &[&[u8]]) {}
}

#[async_trait]
impl Switch for Lan {
    async fn attach(&self, port: &Port, namespace: OwnedFd, interface: &str, is_default: bool) -> Result<(), String> {
        let attached = attach_to_lan(&self.0, port, (&Netns::from(namespace), interface), is_default).await;
        attached.map_err(|error| format!("this host cannot put it on the LAN: {}", with_causes(&error)))
    }
    async fn detach(&self, _: MachineId) -> Result<(), String> {
        Ok(())
    }
    async fn lacking(&self, _: &[Port]) -> Result<Vec<Port>, String> {
        Ok(Vec::new())
    }
    async fn guard(&self, _: &[Guarded], _: &Tagged) -> Result<(), String> {
        Ok(())
    }
    async fn serve(&self, _: &[Service]) -> Result<(), String> {
        Ok(())
    }
    async fn lead_outside(&self, _: &Way) -> Result<(), String> {
        Ok(())
    }
    fn name(&self, _: Names) {}
    async fn carry(&self, _: Plane, _: Vni) {}
    async fn dropped(&self) -> Vec<(String, u64)> {
        Vec::new()
    }
    async fn obstacle(&self) -> Option<String> {
        None
    }
    async fn close(&self) -> Result<(), String> {
        Ok(())
    }
}
