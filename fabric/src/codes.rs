//! Stable error codes. Clients match on them, so a code's name and meaning never change.
//!
//! The declaration below is also the source of docs/reference/errors.md, so its comments are written for users, and
//! their links are relative to that page.

use std::fmt;

use rkyv::rancor::{Fallible, Source};
use rkyv::string::{ArchivedString, StringResolver};
use rkyv::{Archive, Place, SerializeUnsized};

macro_rules! declare_codes {
    ($(
        #[doc = $introduction:literal]
        $title:literal { $($(#[doc = $meaning:literal])+ $variant:ident = $name:literal,)+ }
    )+) => {
        /// The stable code of an error. Archives, JSON and text contain its name, so the variants' order is free.
        #[derive(Clone, PartialEq, Eq)]
        pub enum Code {
            $($($(#[doc = $meaning])+ $variant,)+)+
            /// A code of a newer node or an old record. It is forwarded and stored unchanged.
            Unrecognized(UnrecognizedCode),
        }

        impl Code {
            /// Every code that this version declares, by section of the error reference.
            pub const SECTIONS: &[CodeSection] = &[$(CodeSection {
                title: $title,
                introduction: $introduction.trim_ascii(),
                meanings: &[$((Code::$variant, concat!($($meaning),+).trim_ascii())),+],
            }),+];

            /// The name in `kebab-case`.
            pub fn as_str(&self) -> &str {
                match self {
                    $($(Code::$variant => $name,)+)+
                    Code::Unrecognized(UnrecognizedCode(name)) => name.as_str(),
                }
            }
        }

        impl From<&str> for Code {
            fn from(name: &str) -> Self {
                match name {
                    $($($name => Code::$variant,)+)+
                    _ => Code::Unrecognized(UnrecognizedCode(name.to_owned())),
                }
            }
        }
    };
}

/// A name that no variant of [`Code`] has. The field is private, so that equal names always give equal codes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnrecognizedCode(String);

/// A section of the error reference.
#[derive(Debug)]
pub struct CodeSection {
    pub title: &'static str,
    pub introduction: &'static str,
    pub meanings: &'static [(Code, &'static str)],
}

declare_codes! {
    /// Problems with the request, the caller's permissions or the cluster's availability.
    "General errors" {
        /// A field has an invalid value.
        Invalid = "invalid",
        /// The request contains an unknown field.
        UnknownField = "unknown-field",
        /// A project or app did not become ready. The message includes its last output.
        Failed = "failed",
        /// Plain HTTP was sent to a TLS port. Use `https://`.
        TlsRequired = "tls-required",
        /// The request exceeds the size limit.
        TooLarge = "too-large",
        /// The client took too long to send the request.
        SlowRequest = "slow-request",
        /// Unknown API path. The node may run an older version.
        NoSuchPath = "no-such-path",
        /// The path does not support this HTTP method.
        NoSuchMethod = "no-such-method",
        /// The token is missing or invalid.
        Unauthenticated = "unauthenticated",
        /// The caller lacks the required permission.
        Denied = "denied",
        /// The node is a worker, and accepts no API tokens or logins. Follow the
        /// [referral](api.md#requests-at-any-node).
        Misdirected = "misdirected",
        /// The node was removed from the cluster. It can join again.
        NodeRemoved = "node-removed",
        /// The join token is unknown, or its secret is wrong.
        TokenWrong = "token-wrong",
        /// The join token has expired. Create a new one.
        TokenExpired = "token-expired",
        /// The join token has reached its maximum number of uses.
        TokenUsedUp = "token-used-up",
        /// The resource does not exist.
        NotFound = "not-found",
        /// No such move is in progress.
        NoMove = "no-move",
        /// The resource changed after the client read it. Read it again and retry.
        Revision = "revision",
        /// The events after this cursor were discarded. Retry without a cursor.
        ExpiredCursor = "expired-cursor",
        /// The node or registry is handling too many requests. Retry later.
        Busy = "busy",
        /// The request timed out. It may have taken effect, so check before retrying.
        Timeout = "timeout",
        /// A node, registry or daemon is unreachable. Nothing was changed.
        Unreachable = "unreachable",
        /// The connection to the node, or from it to a voter or site, broke during the response, or a reverse proxy
        /// returned 502, 503 or 504. Check before retrying.
        UnreachableConnectionLost = "unreachable-connection-lost",
        /// The cluster has no leader. Writes need a majority of the voters.
        NoLeader = "no-leader",
        /// A majority of the voters is unavailable. Nothing was changed. See
        /// [recovery](../operations/backups.md#quorum-loss).
        NoQuorum = "no-quorum",
        /// The node is starting, stopping or missing required data. Retry, or use another node.
        NotReady = "not-ready",
        /// The cluster has not been created yet.
        NotInitialized = "not-initialized",
        /// Data on disk is corrupt.
        Damaged = "damaged",
        /// A bug or a host failure. Check the node's log.
        Internal = "internal",
    }

    /// The request is valid, but the current state does not allow it.
    "Conflicts" {
        /// The name, port, address or domain is already in use.
        Exists = "exists",
        /// The cluster has already been created.
        AlreadyInitialized = "already-initialized",
        /// The snapshot is still moving to its volume's node. Retry the restore.
        SnapshotInTransit = "snapshot-in-transit",
        /// Another resource still uses this one.
        InUse = "in-use",
        /// The last good copy of a volume would be lost. Drain the node first, or use `--force`.
        LastCopy = "last-copy",
        /// The node is the cluster's last voter.
        LastVoter = "last-voter",
        /// The node remains a voter until another replaces it. Retry later.
        Votes = "votes",
        /// The subnet overlaps another subnet or a node's address.
        Overlap = "overlap",
        /// A [cluster limit](../operations/installation.md#cluster-limits) has been reached.
        Limit = "limit",
        /// The request would exceed the quota of the tenant or a parent tenant.
        Quota = "quota",
        /// The tenant does not own the domain, or ownership is not verified.
        Unproven = "unproven",
        /// No node has enough free CPU and memory.
        Capacity = "capacity",
        /// The nodes with capacity are cordoned, draining, in planned downtime or outside the tenant's pool, or the
        /// machine is pinned elsewhere.
        NoNode = "no-node",
        /// The machine is pinned to another node with `--node`.
        Pinned = "pinned",
        /// The machine is already scheduled.
        Placed = "placed",
        /// The machine is not scheduled yet.
        NotPlaced = "not-placed",
        /// The machine's desired state is not running.
        NotWanted = "not-wanted",
        /// The machine, or the node's ledger, has not started yet.
        NotStarted = "not-started",
        /// The resource is being deleted.
        Deleted = "deleted",
        /// The machine is not being deleted.
        NotDeleted = "not-deleted",
        /// The machine belongs to a service. Change the service instead.
        PartOfService = "part-of-service",
        /// The operation was attempted recently and will be retried after a delay.
        TooEarly = "too-early",
        /// The machine is moving. Wait, or use `machine move --cancel`.
        Moving = "moving",
        /// The move was aborted. The machine stays on its node.
        Aborted = "aborted",
        /// The predicted downtime exceeds `--max-outage`.
        Outage = "outage",
        /// A disk transfer failed. The machine stays on its node, and a retry resumes the transfer.
        Transfer = "transfer",
        /// The operation was cancelled, or superseded by a later deployment.
        Cancelled = "cancelled",
        /// The deployment would destroy data on machine disks, and the request did not confirm that.
        Loss = "loss",
        /// The machine's node is in planned downtime, so the machine does not fail over.
        Absent = "absent",
        /// The machine is waiting for its disk on another node. `disk abandon` starts it without the disk.
        DiskAway = "disk-away",
        /// The machine is not waiting for a disk.
        NotWaiting = "not-waiting",
        /// The node's disk is nearly full. Free some space, or choose another node.
        DiskFull = "disk-full",
        /// One of the machine's volumes is not ready on this node.
        Volume = "volume",
        /// The backup failed.
        Backup = "backup",
        /// A backup succeeded with a warning. Only nodes receive this code.
        BackupWarning = "backup-warning",
        /// The `--before` or `--after` command of a backup failed.
        CommandFailed = "command-failed",
        /// An image could not be pulled, read or stored.
        Image = "image",
        /// The machine's process failed to start.
        Start = "start",
        /// The machine is in the wrong state for the operation, such as stopped.
        State = "state",
        /// The machine started before its node was upgraded. Restart it to use this feature.
        Outdated = "outdated",
        /// No process in the machine is listening on the port.
        PortClosed = "port-closed",
        /// The node or its version does not support the operation.
        Unsupported = "unsupported",
        /// Another conflict, described in the message.
        Conflict = "conflict",
        /// The feature requires upgrading all nodes.
        FeatureLevel = "feature-level",
        /// The `Idempotency-Key` was used for a different request. Send a new key.
        IdempotencyKeyReused = "idempotency-key-reused",
        /// The encryption key for secrets or the cluster CA was rotated during the request. Retry.
        OtherKey = "other-key",
        /// The clock of the joining host, or of a linked site, is too far off. Run `timedatectl set-ntp true`.
        ClockSkew = "clock-skew",
        /// Both [sites](../operations/sites.md#two-primaries) run a machine that has a standby. Stop it at one of them.
        TwoPrimaries = "two-primaries",
        /// Another copy of this cluster uses the [link](../operations/backups.md#linked-sites). Shut that copy down, or
        /// leave the link paused.
        LinkInUse = "link-in-use",
        /// The other site no longer accepts the [link](../operations/sites.md). Link the sites again.
        LinkRevoked = "link-revoked",
        /// The sites have no version of the link protocol in common. Upgrade the older one.
        LinkVersion = "link-version",
        /// `recover` was rejected because a majority may still exist.
        QuorumNotLost = "quorum-not-lost",
        /// Run `recover` on the node that the message names, or retry later.
        RecoverElsewhere = "recover-elsewhere",
    }

    /// Clients rarely see these. Retry, and if the error persists, check for mixed versions with `smartnode node list`.
    "Errors between nodes" {
        /// The node is not the leader.
        NotLeader = "not-leader",
        /// The node's ledger replica is out of date.
        Behind = "behind",
        /// The node has no ledger replica.
        Spare = "spare",
        /// The node's ledger has stopped. Check its log.
        Halted = "halted",
        /// The leader cannot grant a lease now.
        NoGrant = "no-grant",
        /// The leader cannot yet determine whether a lease has expired.
        LeaseUnknown = "lease-unknown",
        /// The leader has changed.
        OtherTerm = "other-term",
        /// The machine's node still holds its lease, so no other node may start the machine.
        LeaseHeld = "lease-held",
        /// The ledger has not recorded a machine's start. The node retries.
        Unannounced = "unannounced",
        /// A start failed after the machine may have written data, so the machine stays on its node.
        StartInDoubt = "start-in-doubt",
        /// The node's lease expired before the machine started.
        Unleased = "unleased",
        /// The daemon stopped during an operation on a machine.
        AgentStopping = "agent-stopping",
        /// The machine or volume has been assigned to another node.
        StaleEpoch = "stale-epoch",
        /// The deployment has ended, or another node has taken it over.
        OrderOver = "order-over",
        /// The node is not the volume's primary.
        NotHome = "not-home",
        /// The volume's data has not arrived yet.
        Filling = "filling",
        /// The node does not have the image.
        ImageNotHere = "image-not-here",
        /// The node does not accept join requests.
        NoJoins = "no-joins",
        /// The node does not renew certificates.
        NoRenewals = "no-renewals",
        /// The peer presented no certificate.
        NoCertificate = "no-certificate",
        /// The peer is not trusted.
        NotTrusted = "not-trusted",
        /// The peer failed to prove its identity.
        ProofFailed = "proof-failed",
        /// The node is too old for the request. Upgrade it.
        UnknownRequest = "unknown-request",
        /// A message could not be decoded.
        Garbled = "garbled",
        /// A request could not be decoded.
        RequestGarbled = "request-garbled",
        /// A message arrived on the wrong kind of connection.
        WrongConnection = "wrong-connection",
        /// The response exceeds the message size limit.
        AnswerTooLarge = "answer-too-large",
        /// A read found a KV value above 1 MiB, and must be repeated with more reserved memory.
        LargeValue = "large-value",
        /// The request exceeds the message size limit.
        RequestTooLarge = "request-too-large",
        /// The destination of a disk transfer received an invalid list of files.
        LayerRefused = "layer-refused",
        /// The destination of a disk transfer failed.
        TransferFailed = "transfer-failed",
        /// The volume's data is missing on this node, and there is no former primary to return to.
        VolumeLost = "volume-lost",
        /// A copy's node receives data too slowly.
        Slow = "slow",
        /// A copy is not updated because the volume's file system has errors.
        Errors = "errors",
        /// A copy's node is down.
        NodeDown = "node-down",
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Prints the quoted name, which is what logs and the simulator's traces contain.
impl fmt::Debug for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

impl serde::Serialize for Code {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> serde::Deserialize<'de> for Code {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = <String as serde::Deserialize<'de>>::deserialize(deserializer)?;
        Ok(Code::from(name.as_str()))
    }
}

/// Released records store a code as a `String`, so it is archived and validated as one.
impl Archive for Code {
    type Archived = ArchivedString;
    type Resolver = StringResolver;

    fn resolve(&self, resolver: Self::Resolver, out: Place<Self::Archived>) {
        ArchivedString::resolve_from_str(self.as_str(), resolver, out);
    }
}

impl<S: Fallible + ?Sized> rkyv::Serialize<S> for Code
where
    S::Error: Source,
    str: SerializeUnsized<S>,
{
    fn serialize(&self, serializer: &mut S) -> Result<Self::Resolver, S::Error> {
        ArchivedString::serialize_from_str(self.as_str(), serializer)
    }
}

impl<D: Fallible + ?Sized> rkyv::Deserialize<Code, D> for ArchivedString {
    fn deserialize(&self, _: &mut D) -> Result<Code, D::Error> {
        Ok(Code::from(self.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use rkyv::rancor::Error;

    use super::*;

    fn declared() -> Vec<Code> {
        Code::SECTIONS.iter().flat_map(|section| section.meanings).map(|(code, _)| code.clone()).collect()
    }

    #[test]
    fn declared_codes_have_distinct_names_in_kebab_case() {
        for code in declared() {
            assert_eq!(Code::from(code.as_str()), code);
            assert!(code.as_str().bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-'), "{code}");
        }
    }

    #[test]
    fn every_code_is_stored_and_printed_like_its_name() {
        let mut names: Vec<String> = declared().iter().map(Code::to_string).collect();
        names.extend(["", "new", "from-a-newer-node", "Not \"kebab\" case"].map(str::to_owned));
        for name in names {
            let code = Code::from(name.as_str());
            assert_eq!(code.to_string(), name);
            assert_eq!(format!("{code:?}"), format!("{name:?}"));

            let archive = rkyv::to_bytes::<Error>(&name).unwrap();
            assert_eq!(rkyv::to_bytes::<Error>(&code).unwrap().as_slice(), archive.as_slice());
            assert_eq!(rkyv::from_bytes::<Code, Error>(&archive).unwrap(), code);

            let json = serde_json::to_string(&name).unwrap();
            assert_eq!(serde_json::to_string(&code).unwrap(), json);
            assert_eq!(serde_json::from_str::<Code>(&json).unwrap(), code);
        }
    }

    #[test]
    fn archive_with_invalid_text_is_rejected() {
        let mut archive = rkyv::to_bytes::<Error>(&Code::FeatureLevel).unwrap();
        archive.as_mut_slice()[0] = 0xff;
        assert!(rkyv::from_bytes::<Code, Error>(&archive).is_err());
    }
}
