//! Limits and time-outs of the ledger, in addition to those in [`fabric::limits`].

use std::time::Duration;

use fabric::NodeId;
use fabric::limits::CHUNK_BYTES;
use openraft::{Config, SnapshotPolicy};

/// redb's page cache.
pub(crate) const DATABASE_CACHE_BYTES: usize = 8 << 20;
/// Bytes of the newest log entries that are kept in memory, for replication and `apply`.
pub(crate) const LOG_TAIL_BYTES: usize = 4 << 20;
/// Bytes of appended entries that may wait for the disk. Further appends block.
pub(crate) const LOG_QUEUE_BYTES: usize = 8 << 20;
/// Size of the journal file. A full journal can be moved into the database within a few milliseconds.
pub(crate) const JOURNAL_BYTES: usize = 1 << 20;
/// Idle time after which the journal's entries are moved into the database. This limits how long corruption of the
/// newest record could be mistaken for a torn write.
pub(crate) const JOURNAL_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long closing a ledger waits for its writer.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum bytes per log read. This also limits the size of one append to a follower.
pub(crate) const LOG_READ_BYTES: usize = 1 << 20;
/// Maximum entries in one append to a follower.
pub(crate) const APPEND_ENTRIES_MAX: u64 = 4_096;
/// Maximum entries applied per acquisition of the state lock.
pub(crate) const APPLY_BATCH: usize = 256;
/// Maximum size of a snapshot that a node accepts.
pub(crate) const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;
/// Entries between snapshots. Half as many stay in the log, so that a briefly absent follower needs no snapshot. A
/// snapshot holds up to 100,000 idempotency records, so snapshots must be rare enough not to dominate disk writes. A
/// restart replays this many entries in well under a second.
pub(crate) const SNAPSHOT_EVERY: u64 = 50_000;
/// Assumed average entry size, which turns the snapshot interval into a byte limit for the log. Without that limit,
/// large commands, even rejected ones, could fill the disks of all voters.
pub(crate) const AVERAGE_ENTRY_BYTES: u64 = 1 << 10;
/// The growth of the log is checked in steps of this many bytes.
pub(crate) const LOG_GROWTH_STEP: u64 = 256 << 10;
/// How long one snapshot may take before another is started.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
/// Snapshot chunk size. Leaves space for framing within `CHUNK_BYTES`, because redb rounds page sizes up to a power of
/// two.
pub(crate) const SNAPSHOT_CHUNK_BYTES: usize = CHUNK_BYTES - (16 << 10);
/// Maximum purged entries that one transaction deletes from disk. Purged entries are hidden from reads even before
/// that.
pub(crate) const SWEPT_PER_TRANSACTION: u64 = 8_192;
/// Delay before resending a snapshot to an unreachable follower, since each attempt reads the snapshot from disk.
pub(crate) const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Heartbeat interval. This and the following durations, down to `APPEND_TIMEOUT`, are stretched on slow hosts and
/// links (`crate::adaptive_timeouts`).
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(100);
/// Lower bound of the election timeout, which starts when the leader's lease expires.
pub(crate) const ELECTION_MIN: Duration = Duration::from_millis(200);
/// Upper bound of the election timeout, and the duration of a leader's lease.
pub(crate) const ELECTION_MAX: Duration = Duration::from_millis(350);
/// A follower starts checking its election timeout after this long without leader contact.
pub(crate) const ELECTION_DELAY: Duration = Duration::from_millis(200);
/// Like `ELECTION_DELAY`, but longer so that regular voters campaign first. A witness only needs to become leader to
/// send its log to a lagging voter.
pub(crate) const WITNESS_ELECTION_DELAY: Duration = Duration::from_millis(1_500);
/// A leader without quorum contact periodically pauses its heartbeats for this long. Otherwise a leader that can send
/// but not receive would prevent a new election.
pub(crate) const QUORUM_LOSS_PAUSE: Duration = Duration::from_millis(1_000);
/// Time-out of an append with entries, which the follower first syncs to its disk.
pub(crate) const APPEND_TIMEOUT: Duration = Duration::from_millis(500);
/// Heartbeat interval of an idle leader (`crate::heartbeat_pacing`).
pub(crate) const IDLE_HEARTBEAT: Duration = Duration::from_millis(150);
/// A leader is idle after this long without new entries or late heartbeats.
pub(crate) const IDLE_AFTER: Duration = Duration::from_secs(3);
/// Shortest interval between equal heartbeats to a standby. Skips every other one.
pub(crate) const STANDBY_HEARTBEAT_MIN: Duration = Duration::from_millis(180);
/// Heartbeat responses slower than this are not used for the adaptive timeouts.
pub(crate) const MEASURED_LATENCY_MAX: Duration = Duration::from_secs(1);
/// Time-out for sending and installing one part of a snapshot.
pub(crate) const SNAPSHOT_PART_TIMEOUT: Duration = Duration::from_secs(10);
/// How many applied entries a subscriber may lag behind before it misses some.
pub(crate) const APPLIED_BACKLOG: usize = 4_096;
/// Maximum writes queued for forwarding.
pub(crate) const FORWARD_QUEUE_MAX: usize = 4_096;
/// Maximum concurrent forward requests.
pub(crate) const FORWARDS_IN_FLIGHT: usize = 4;
/// Maximum writes per forward request.
pub(crate) const FORWARD_BATCH_MAX: usize = 256;
/// Maximum bytes per forward request.
pub(crate) const FORWARD_BYTES_MAX: usize = 1 << 20;
/// Timeout of one forward request. Callers wait longer and retry.
pub(crate) const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
/// If the leader has not responded after this time, the request is also sent through a relay.
pub(crate) const RELAY_AFTER: Duration = Duration::from_millis(750);
/// Timeout of the relay's request to the leader.
pub(crate) const RELAYED_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Minimum delay before a write is retried.
pub(crate) const RETRY_MIN: Duration = Duration::from_millis(10);
/// Maximum delay before a write is retried.
pub(crate) const RETRY_MAX: Duration = Duration::from_millis(200);
/// Time-out of a linearizable read.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Time-out of one request for a read index.
pub(crate) const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);
/// Time-out of one renewal of a lease.
pub(crate) const RENEW_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a new leader may delay a lease check until it has a verdict. Exceeds the poll interval of reschedulers.
pub(crate) const VERDICT_WAIT_MAX: Duration = Duration::from_millis(75);
/// How long a spare (a node outside the Raft group) long-polls a member for changes.
pub(crate) const FEED_WAIT: Duration = Duration::from_secs(5);
/// Timeout for a spare to fetch one page of ledger data, excluding the long-poll wait.
pub(crate) const PAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an encoded copy of the state is reused for spares, unless one requests a newer index.
pub(crate) const FULL_COPY_EVERY: Duration = Duration::from_millis(250);
/// Maximum size of a state copy that a spare accepts.
pub(crate) const REPLICA_BYTES_MAX: u64 = 1 << 30;
/// Shortest average time between two notifications of watchers.
pub(crate) const NOTIFY_PAUSE: Duration = Duration::from_millis(5);
/// Added pause between watcher notifications for each entry applied since the last one, up to [`NOTIFY_PAUSE_MAX`].
pub(crate) const NOTIFY_PAUSE_PER_ENTRY: Duration = Duration::from_millis(1);
/// Longest time between two watcher notifications. Reached under a sustained load of more than 1,000 writes per second.
pub(crate) const NOTIFY_PAUSE_MAX: Duration = Duration::from_millis(40);
/// A member without leader contact for this long assumes that it is partitioned.
pub(crate) const PARTITIONED_AFTER: Duration = Duration::from_secs(3);
/// The leader checks the list of members at this interval.
pub(crate) const VOTER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Replaces `VOTER_CHECK_INTERVAL` while nothing is written and all voters are up.
pub(crate) const IDLE_VOTER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node is excluded from voter selection after its removal was requested.
pub(crate) const LEAVING_TTL: Duration = Duration::from_secs(10);
/// A follower that lacks at most this many entries has caught up.
pub(crate) const CATCH_UP_ENTRIES: u64 = 256;
/// A leader steps down if its leadership transfer has not finished after this long.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time-out of one change of members.
pub(crate) const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// This node's snapshot interval in entries: `SNAPSHOT_EVERY` plus up to 50 % jitter, so that quorum members rarely
/// snapshot at the same time.
pub(crate) fn snapshot_every(node: NodeId) -> u64 {
    SNAPSHOT_EVERY + SNAPSHOT_EVERY * u64::from(node.0[0]) / 512
}

/// openraft's configuration. On a fast network a dead leader is replaced within about 0.6 s: its lease (`ELECTION_MAX`)
/// plus the first follower's election timeout.
pub(crate) fn raft_config(snapshot_every: u64) -> Config {
    let retained = snapshot_every / 2;
    Config {
        cluster_name: "smartnode".into(),
        heartbeat_interval: HEARTBEAT.as_millis() as u64,
        election_timeout_min: ELECTION_MIN.as_millis() as u64,
        election_timeout_max: ELECTION_MAX.as_millis() as u64,
        install_snapshot_timeout: SNAPSHOT_PART_TIMEOUT.as_millis() as u64,
        max_payload_entries: APPEND_ENTRIES_MAX,
        replication_lag_threshold: snapshot_every * 2,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_every),
        max_in_snapshot_log_to_keep: retained,
        purge_batch_size: 256.min(retained.max(1)),
        enable_pre_vote: Some(true),
        quorum_loss_probe_interval: Some(QUORUM_LOSS_PAUSE.as_millis() as u64),
        // A leader that restarts must be elected again. If openraft restored it in its old term, it would propose no
        // new entry, and its commit index would be behind the entries that it had acknowledged. A ReadIndex would then
        // return a value that is too low, and a linearizable read would be stale.
        enable_leader_restore: Some(false),
        // Re-replicate to a follower whose log has shrunk. By default each leader in turn would panic, so one bad disk
        // would stop every voter. The follower's own startup checks decide whether it may take part.
        allow_log_reversion: Some(true),
        backoff: Some("20ms 50ms 100ms ...500ms".into()),
        ..Config::default()
    }
}
