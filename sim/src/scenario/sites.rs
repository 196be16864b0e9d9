//! The script steps of a run with linked sites.

/// A step of a transfer. All but the first begin when one of the ledgers commits the phase of that name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferStep {
    Copying,
    Stopping,
    Prepared,
    Released,
    Starting,
    Primary,
    Standby,
}

impl TransferStep {
    pub const ALL: [(TransferStep, &'static str); 7] = [
        (TransferStep::Copying, "copying"),
        (TransferStep::Stopping, "stopping"),
        (TransferStep::Prepared, "prepared"),
        (TransferStep::Released, "released"),
        (TransferStep::Starting, "starting"),
        (TransferStep::Primary, "primary"),
        (TransferStep::Standby, "standby"),
    ];
}

/// The part that fails during a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InterruptTarget {
    /// All hosts of the site that gives up the group lose power.
    Source,
    Destination,
    /// Only the host that has the site's volumes loses power.
    SourceNode,
    DestinationNode,
    /// The sites are cut off from each other.
    Link,
}

impl InterruptTarget {
    pub const ALL: [(InterruptTarget, &'static str); 5] = [
        (InterruptTarget::Source, "source"),
        (InterruptTarget::Destination, "destination"),
        (InterruptTarget::SourceNode, "source-node"),
        (InterruptTarget::DestinationNode, "destination-node"),
        (InterruptTarget::Link, "link"),
    ];
}

/// A fault that is injected when a transfer next reaches a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interrupt {
    pub target: InterruptTarget,
    pub step: TransferStep,
    pub length_us: u64,
}

/// A script's action on the group that has a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SiteStep {
    /// Requests a planned transfer to the other site.
    Transfer(Option<Interrupt>),
    /// Forces the promotion of the standby.
    Force,
}
