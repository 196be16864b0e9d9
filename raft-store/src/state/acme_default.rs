//! The cluster's default ACME server. The first node that names a server sets it, and only that node can change it
//! while it is a member. Otherwise nodes with different options would replace the default at each start.

use fabric::{NodeId, Refusal};

use super::State;
use super::certificates::check_length;
use crate::command::{AcmeServer, Outcome};

/// Limit for the directory URL and the contact address.
const TEXT_BYTES_MAX: usize = 2_048;

#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AcmeDefault {
    pub server: AcmeServer,
    pub set_by: NodeId,
}

impl State {
    /// Whether a node's own server, or `None` for `off`, replaces the default.
    pub fn replaces_acme_default(&self, node: NodeId, server: Option<&AcmeServer>) -> bool {
        match &self.settings.extension.acme_default {
            None => server.is_some(),
            Some(current) if current.set_by == node => server != Some(&current.server),
            // One node's `off` must not stop the renewals of all others.
            Some(current) => server.is_some() && !self.nodes.contains_key(&current.set_by),
        }
    }

    pub(super) fn report_acme_server(&mut self, node: NodeId, server: Option<&AcmeServer>) -> Result<Outcome, Refusal> {
        if let Some(server) = server {
            check_length("directory", &server.directory, TEXT_BYTES_MAX)?;
            if let Some(contact) = &server.contact {
                check_length("contact", contact, TEXT_BYTES_MAX)?;
            }
        }
        if self.replaces_acme_default(node, server) {
            let new = server.map(|server| Box::new(AcmeDefault { server: server.clone(), set_by: node }));
            self.settings.extension.acme_default = new;
        }
        Ok(Outcome::Done { revision: self.revision() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, IngressCommand};
    use crate::limits::SAFE_DEFAULTS_LEVEL;
    use crate::state::tests::{World, remove_node};

    fn report(directory: Option<&str>) -> Command {
        let server = |url: &str| Box::new(AcmeServer { directory: url.into(), contact: None, needs_config: false });
        Command::Ingress { command: Box::new(IngressCommand::Server(directory.map(server))) }
    }

    fn directory(world: &World) -> Option<&str> {
        world.state.settings.extension.acme_default.as_ref().map(|default| default.server.directory.as_str())
    }

    #[test]
    fn default_follows_its_node_and_outlives_it() {
        let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
        assert_eq!(report(None).needs_level(), SAFE_DEFAULTS_LEVEL);
        for (node, reported, expected) in [
            (1, Some("a"), Some("a")),
            (2, Some("b"), Some("a")),
            (2, None, Some("a")),
            (1, Some("c"), Some("c")),
            (1, None, None),
            (3, Some("d"), Some("d")),
        ] {
            world.ok_from(node, report(reported));
            assert_eq!(directory(&world), expected, "{node} {reported:?}");
        }
        world.ok(remove_node(3, true));
        world.ok_from(1, report(None));
        assert_eq!(directory(&world), Some("d"));
        world.ok_from(2, report(Some("b")));
        assert_eq!(directory(&world), Some("b"));
    }
}
