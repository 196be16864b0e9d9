//! Operations on machines.

use super::content::{Empty, Item, Json, Lines, Page, Upgrade};
use super::options::{ListOptions, LogsQuery, ReadOptions, UpgradeOptions, WaitOptions, WriteOptions};
use super::parameter::Accepts;
use super::permission::{DEPLOY, READ, USE, VIEW, allow, allow_scoped};
use crate::types;

operations! {
    tag: "machines";

    /// List a tenant's machines, sorted by name.
    ListMachines(tenant: &str) = GET "/v1/tenants/{tenant}/machines" {
        id: "list", permission: allow("see", "machine", VIEW), options: [ListOptions, ReadOptions],
        request: Empty, response: 200 Page<types::Machine>,
    }

    /// Get a machine. With `wait`, wait until it reaches that state (204 for `gone`).
    GetMachine(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/machines/{name}" {
        id: "inspect", permission: allow_scoped("see", "machine", VIEW), options: [ReadOptions, WaitOptions],
        request: Empty, response: 200 Item<types::Machine>,
        also: [
            204 Empty = "The machine was deleted (`wait=gone`)",
            409 Json<types::Problem> = "The requested state cannot be reached without intervention",
            504 Json<types::Problem> = "Timed out before the condition was met"
        ],
    }

    /// Stream a machine's log, one JSON `LogLine` per line. If the stream is cut off, the last line is a `Problem`.
    GetMachineLogs(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/machines/{name}/logs" {
        id: "logs", permission: allow_scoped("logs", "machine", READ), options: [ReadOptions], query: MachineLogsQuery,
        request: Empty, response: 200 Lines<types::LogLine> = "One JSON object per line",
    }

    /// Trace the path that a packet from a machine would take.
    TraceMachine(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/machines/{name}/trace" {
        id: "trace", tag: "networks", permission: allow("trace", "machine", READ), options: [ReadOptions],
        query: TraceMachineQuery,
        request: Empty, response: 200 Json<types::Trace>,
    }

    /// Create and schedule a machine.
    CreateMachine(tenant: &str) = POST "/v1/tenants/{tenant}/machines" {
        id: "create", permission: allow("create", "machine", USE), options: [WriteOptions],
        request: Json<types::CreateMachine>, response: 201 Json<types::Machine>,
    }

    /// Update a machine in place.
    ///
    /// The response lists the changes that apply immediately and those that restart the machine. With `dry_run`, nothing is
    /// changed.
    UpdateMachine(tenant: &str, name: &str) = PATCH "/v1/tenants/{tenant}/machines/{name}" {
        id: "update", permission: allow("update", "machine", DEPLOY), options: [WriteOptions],
        request: Json<types::UpdateMachine>, response: 200 Json<types::UpdatedMachine>,
    }

    /// Start a machine.
    StartMachine(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/machines/{name}/start" {
        id: "start", permission: allow("start", "machine", DEPLOY), options: [WriteOptions],
        request: Empty, response: 200 Json<types::Machine>,
    }

    /// Stop a machine and keep its disk.
    StopMachine(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/machines/{name}/stop" {
        id: "stop", permission: allow("stop", "machine", DEPLOY), options: [WriteOptions], query: StopMachineQuery,
        request: Empty, response: 200 Json<types::Machine>,
    }

    /// Restart a machine.
    RestartMachine(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/machines/{name}/restart" {
        id: "restart", permission: allow_scoped("restart", "machine", DEPLOY), options: [WriteOptions],
        request: Empty, response: 200 Json<types::Machine>,
    }

    /// Delete a machine and its disk.
    DeleteMachine(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/machines/{name}" {
        id: "delete", permission: allow("delete", "machine", USE), options: [WriteOptions],
        request: Empty, response: 202 Json<types::Machine> = "Deletion started",
    }

    /// Create a machine that runs a one-off command for a service, such as a database migration.
    ///
    /// The machine's name must be `one-off-` and 12 hexadecimal digits. It must have the service's kind, never restart,
    /// and publish no ports or domains. Only operators can do this for a service with devices or added capabilities.
    CreateOneOff(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/services/{name}/one-off" {
        id: "create_one_off", permission: allow("run", "machine", DEPLOY), options: [WriteOptions],
        request: Json<types::CreateMachine>, response: 201 Json<types::Machine>,
    }

    /// Delete the machine of a one-off command. Other machines are reported as not found.
    DeleteOneOff(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/machines/{name}/one-off" {
        id: "delete_one_off", permission: allow("run", "machine", DEPLOY), options: [WriteOptions],
        request: Empty, response: 202 Json<types::Machine> = "Deletion started",
    }

    /// Run a command in a machine.
    ///
    /// Upgrades to `smartnode-stream`. Each frame has a kind byte, a four-byte big-endian length, and a payload of at most
    /// 64 KiB. The kinds are:
    ///
    /// - 0: stdin (empty for EOF)
    /// - 1: stdout (empty as a keep-alive)
    /// - 2: stderr
    /// - 3: exit code (four bytes)
    /// - 4: error message, if the command could not run
    /// - 5: terminal size (rows and columns, two bytes each)
    /// - 6: detach from the terminal and leave the process running
    Exec(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/machines/{name}/exec" {
        id: "exec", permission: allow("exec", "machine", USE), options: [ReadOptions, UpgradeOptions],
        request: Json<types::Exec>, response: 101 Upgrade = "Upgraded to a frame stream",
    }

    /// Run a command with a terminal in a machine, over a WebSocket with the protocol `smartnode-stream`. Each binary
    /// message is one frame of `POST .../exec`.
    ExecByWebsocket(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/machines/{name}/exec" {
        id: "exec_by_websocket", permission: allow("exec", "machine", USE), options: [ReadOptions],
        query: ExecByWebsocketQuery,
        request: Empty, response: 101 Upgrade = "Upgraded to a WebSocket",
    }

    /// Attach to the machine's main process to receive its new output and, if its stdin is open, send input. Upgrades to
    /// `smartnode-stream` with the same frames as `exec`. The first frame has kind 7 if the process has a terminal.
    OpenConsole(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/machines/{name}/console" {
        id: "console", permission: allow("console", "machine", USE), options: [ReadOptions, UpgradeOptions],
        request: Empty, response: 101 Upgrade = "Upgraded to a frame stream",
    }

    /// Attach to the machine's main process over a WebSocket, as in `GET .../exec`.
    OpenConsoleByWebsocket(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/machines/{name}/console" {
        id: "console_by_websocket", permission: allow("console", "machine", USE), options: [ReadOptions],
        request: Empty, response: 101 Upgrade = "Upgraded to a WebSocket",
    }

    /// Copy files from or to a machine. This needs no tools in the machine and works while it is stopped. Upgrades to
    /// `smartnode-stream` with the frames of `exec`: a tar archive is sent as stdout or stdin, and a non-zero exit code
    /// comes with the reason on stderr.
    CopyFiles(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/machines/{name}/copy" {
        id: "copy", permission: allow("cp", "machine", USE), options: [ReadOptions, UpgradeOptions],
        request: Json<types::CopyFiles>, response: 101 Upgrade = "Upgraded to a frame stream",
    }

    /// Connect to a TCP port of a machine. Upgrades to `smartnode-stream`, which carries the bytes of the connection.
    ForwardPort(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/machines/{name}/forward" {
        id: "forward", permission: allow("forward", "machine", USE), options: [ReadOptions, UpgradeOptions],
        query: ForwardPortQuery,
        request: Empty, response: 101 Upgrade = "Upgraded to a byte stream",
    }

    /// Replace a machine's firewall rules.
    SetMachineFirewall(tenant: &str, name: &str) = PUT "/v1/tenants/{tenant}/machines/{name}/firewall" {
        id: "guard_machine", tag: "networks", permission: allow("firewall", "machine", USE), options: [WriteOptions],
        request: Json<types::Firewall>, response: 200 Json<types::Machine>,
    }

    /// Move a machine to another node or site.
    ///
    /// The machine keeps running while its disk is synced, and stops only for the final sync. In a dry run, `moves`
    /// contains the preflight checks, the transfer size and the expected downtime. If the move cannot start, the error
    /// lists all reasons.
    ///
    /// Repeating a request with the same `Idempotency-Key` on any node never starts a second move, even after the first has
    /// finished. The response is the original operation or, if that has expired, a new operation that tracks the same move.
    /// If the original request failed before the move started, it is executed again.
    MoveMachine(tenant: &str, name: &str) = POST "/v1/tenants/{tenant}/machines/{name}/move" {
        id: "move_machine", permission: allow("move", "machine", USE), options: [WriteOptions],
        request: Json<types::MoveMachine>, response: 202 Json<types::Operation>,
    }

    /// Cancel a machine's move, regardless of which node started it.
    ///
    /// The machine stays on its current node, and is restarted there if it was already stopped for the move. Fails once the
    /// destination owns the machine.
    CancelMove(tenant: &str, name: &str) = DELETE "/v1/tenants/{tenant}/machines/{name}/move" {
        id: "cancel_move", permission: allow("move", "machine", USE), options: [WriteOptions],
        request: Empty, response: 200 Json<types::Machine>,
    }
}

parameters! {
    /// Parameters of [`GetMachineLogs`].
    pub struct MachineLogsQuery {
        /// Number of most recent lines. Default: all
        Optional TAIL: u64 = "tail";
        /// Start time: a duration before now such as `10m`, a timestamp, or Unix seconds
        Optional SINCE: &str = "since";
        /// End time (exclusive), in the same format as `since`
        Optional UNTIL: &str = "until";
        /// Keep streaming new lines, across restarts and moves, until the machine is stopped
        Optional FOLLOW: bool = "follow";
    }

    /// Parameters of [`TraceMachine`].
    pub struct TraceMachineQuery {
        /// Destination machine name or IP address
        Required TO: &str = "to";
        /// `tcp`, `udp` or `icmp` (default)
        Optional PROTOCOL: &str = "protocol";
        /// Destination port
        Optional PORT: u16 = "port";
    }

    /// Parameters of [`StopMachine`].
    pub struct StopMachineQuery {
        /// Kill or power off the machine, even during a shutdown
        Optional FORCE: bool = "force";
    }

    /// Parameters of [`ExecByWebsocket`].
    pub struct ExecByWebsocketQuery {
        /// Command to run. Default: `/bin/sh`
        Optional PROGRAM: &str = "program";
        /// Terminal height in rows
        Optional ROWS: u16 = "rows";
        /// Terminal width in columns
        Optional COLUMNS: u16 = "columns";
    }

    /// Parameters of [`ForwardPort`].
    pub struct ForwardPortQuery {
        /// TCP port of the machine
        Required PORT: u16 = "port";
    }
}

// The same parameters as `MachineLogsQuery`, with other descriptions.
impl Accepts<LogsQuery> for GetMachineLogs {}
