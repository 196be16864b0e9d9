//! Connection classes and their ALPN protocols.

/// The purpose of a connection with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionClass {
    /// Membership, gossip, Raft, requests: small and urgent. No streams.
    Control,
    /// Image transfers and migrations, including their requests: large but not urgent.
    Bulk,
    /// Logs, exec and port forwarding. These are long-lived, so they must not delay other traffic.
    Session,
    /// Connections from a published port on one node to a machine on another. External clients can open any number of
    /// them.
    Published,
    /// Frames of overlay networks. No streams.
    Data,
}

impl ConnectionClass {
    pub(super) const ALL: [ConnectionClass; 5] = [
        ConnectionClass::Control,
        ConnectionClass::Bulk,
        ConnectionClass::Session,
        ConnectionClass::Published,
        ConnectionClass::Data,
    ];
}

/// The protocols of the port (ALPN).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Alpn {
    Join,
    Control,
    Bulk,
    Session,
    Published,
    Data,
    Renew,
    Site,
}

impl Alpn {
    pub(super) const ALL: [Alpn; 8] =
        [Alpn::Join, Alpn::Control, Alpn::Bulk, Alpn::Session, Alpn::Published, Alpn::Data, Alpn::Renew, Alpn::Site];

    pub(super) fn name(self) -> &'static [u8] {
        match self {
            Alpn::Join => b"smartnode-join/1",
            Alpn::Control => b"smartnode-control/1",
            Alpn::Bulk => b"smartnode-bulk/1",
            Alpn::Session => b"smartnode-session/1",
            Alpn::Published => b"smartnode-published/1",
            Alpn::Data => b"smartnode-data/1",
            Alpn::Renew => b"smartnode-renew/1",
            Alpn::Site => b"smartnode-site/1",
        }
    }

    pub(super) fn of(class: ConnectionClass) -> Self {
        match class {
            ConnectionClass::Control => Alpn::Control,
            ConnectionClass::Bulk => Alpn::Bulk,
            ConnectionClass::Session => Alpn::Session,
            ConnectionClass::Published => Alpn::Published,
            ConnectionClass::Data => Alpn::Data,
        }
    }
}
