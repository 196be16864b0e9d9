//! Trace events from which the timeline learns the ids of nodes and machines. Traces store events as text.

use std::fmt::Display;

use fabric::{MachineId, NodeId};

/// The `node ID runs` event. The text must not change, because saved traces contain it.
pub(crate) struct NodeStarted;

impl NodeStarted {
    const PREFIX: &str = "node ";
    const SUFFIX: &str = " runs";

    pub(crate) fn format(node: NodeId) -> String {
        format!("{}{node:?}{}", Self::PREFIX, Self::SUFFIX)
    }

    pub(crate) fn parse_id(event: &str) -> Option<&str> {
        event.strip_prefix(Self::PREFIX)?.strip_suffix(Self::SUFFIX)
    }
}

/// The `create-machine TENANT/NAME as ID` event. The text must not change, because saved traces contain it.
pub(crate) struct MachineCreated<'a> {
    pub name: &'a str,
    pub id: &'a str,
}

impl<'a> MachineCreated<'a> {
    const VERB: &'static str = "create-machine";
    const ID_MARKER: &'static str = "as";

    pub(crate) fn format(tenant: &impl Display, name: &impl Display, id: MachineId) -> String {
        format!("{} {tenant}/{name} {} {id}", Self::VERB, Self::ID_MARKER)
    }

    pub(crate) fn find(event: &'a str) -> Option<Self> {
        let mut parts = event.split(' ').skip_while(|part| *part != Self::VERB).skip(1);
        let (subject, marker, id) = (parts.next()?, parts.next()?, parts.next()?);
        let name = subject.rsplit('/').next()?;
        (marker == Self::ID_MARKER).then(|| MachineCreated { name, id: id.trim_end_matches(':') })
    }
}
