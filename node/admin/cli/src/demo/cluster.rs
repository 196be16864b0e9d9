//! The demo's nodes, and functions that wait for their state. Every wait has a deadline.
#![expect(clippy::disallowed_methods, reason = "reads the logs and tokens of the demo's own daemons")]

use std::io::Write;
use std::time::{Duration, Instant};

use smartnode_api_types::client::{Address, Client};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::{self, Call, LongPoll};
use smartnode_api_types::types::{Liveness, Node, Operation, OperationState, Status};
use smartnode_lab::{Lab, LabError};
use smartnode_settings::error::{CliError, Exit};

/// The smallest cluster that tolerates the loss of one node.
pub(crate) const NODES: usize = 3;
/// Kept short, because the polling interval limits the precision of the demo's measurements.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the node holds a long-poll request.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Log lines shown when a daemon fails to start.
const LOG_LINES: usize = 12;

/// Prints the progress to stderr.
#[derive(Debug)]
pub(crate) struct ProgressPrinter {
    pub quiet: bool,
    /// Start of the demo. Times are relative to it.
    pub started: Instant,
}

impl ProgressPrinter {
    /// Prints a line with the time since the start.
    pub(crate) fn print(&self, message: &str) {
        if !self.quiet {
            let seconds = self.started.elapsed().as_secs_f64();
            // If stderr is closed, there is no place to report the error.
            let _ = writeln!(anstream::stderr(), "{seconds:6.1}s  {message}");
        }
    }
}

/// Converts a failure to create the demo's simulated hosts into a CLI error with a hint.
pub(crate) fn lab_error(error: &LabError) -> CliError {
    CliError::from_error(Exit::Failed, error)
        .hint("check that no other demo is running, and that ip (iproute2) and nsenter (util-linux) are installed")
}

#[derive(Debug)]
pub(crate) struct DemoCluster {
    pub lab: Lab,
    /// Maximum time to wait for each expected state.
    pub timeout: Duration,
    pub progress: ProgressPrinter,
}

impl DemoCluster {
    /// Creates the handle without starting any node.
    pub(crate) fn new(lab: Lab, timeout: Duration, progress: ProgressPrinter) -> Self {
        DemoCluster { lab, timeout, progress }
    }

    /// The name of a node: `n1`, `n2` and so on.
    pub(crate) fn node_name(&self, index: usize) -> String {
        self.lab.host(index).name.clone()
    }

    pub(crate) fn node_index(&self, name: &str) -> Result<usize, CliError> {
        let found = self.lab.hosts().iter().position(|host| host.name == name);
        found.ok_or_else(|| CliError::new(Exit::Failed, format!("the cluster reported an unknown node {name:?}")))
    }

    /// A client for a node's admin port. Root needs no token.
    pub(crate) fn client(&self, index: usize) -> Client {
        let host = self.lab.host(index);
        let token = std::fs::read_to_string(host.data_dir.join("admin.token")).ok();
        let token = token.map(|token| token.trim().to_owned()).filter(|token| !token.is_empty());
        let mut client = Client::new(Address::Unix(host.admin_socket()), token);
        client.timeout = REQUEST_TIMEOUT;
        client
    }

    /// Polls `check` until it returns a value. `description` names the awaited state in the timeout error.
    pub(crate) async fn wait_for<T>(
        &self,
        description: &str,
        mut check: impl AsyncFnMut() -> Option<T>,
    ) -> Result<T, CliError> {
        let deadline = Instant::now() + self.timeout;
        loop {
            if let Some(value) = check().await {
                return Ok(value);
            }
            if Instant::now() >= deadline {
                let message =
                    format!("timed out after {} waiting for {description}", ::fabric::human::duration(self.timeout));
                return Err(CliError::new(Exit::Timeout, message).hint("on a slow host, pass --timeout 5m"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts a node's daemon and waits until it is ready. If it exits instead, the error includes the end of its log.
    pub(crate) async fn start(&mut self, index: usize, arguments: &[&str]) -> Result<(), CliError> {
        let started = self.lab.start_daemon(index, arguments);
        started.map_err(|error| CliError::from_error(Exit::Failed, &error))?;
        let deadline = Instant::now() + self.timeout;
        loop {
            if let Some(status) = self.lab.daemon_exit_status(index) {
                let message = format!(
                    "the daemon on {} exited ({status}). Last log lines:\n{}",
                    self.node_name(index),
                    self.log_tail(index)
                );
                return Err(CliError::new(Exit::Failed, message));
            }
            if self.client(index).call_text(ops::CheckReady::at()).await.is_ok() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let message = format!(
                    "timed out waiting for {} to start. Last log lines:\n{}",
                    self.node_name(index),
                    self.log_tail(index)
                );
                return Err(CliError::new(Exit::Timeout, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn log_tail(&self, index: usize) -> String {
        let text = std::fs::read_to_string(&self.lab.host(index).log).unwrap_or_default();
        let lines: Vec<_> = text.lines().rev().take(LOG_LINES).collect();
        lines.into_iter().rev().collect::<Vec<_>>().join("\n")
    }

    /// Waits until every node in `observers` reports a state for the node `subject` that satisfies `is_expected`.
    pub(crate) async fn wait_for_node(
        &self,
        observers: &[usize],
        subject: usize,
        is_expected: impl Fn(&Node) -> bool,
    ) -> Result<(), CliError> {
        let name = self.node_name(subject);
        for index in observers {
            let mut client = self.client(*index);
            let description = format!("{} to report the new state of {name}", self.node_name(*index));
            self.wait_for(&description, async || {
                let nodes = client.call(ops::ListNodes::at()).await.ok()?;
                nodes.items.iter().any(|node| node.name == name && is_expected(node)).then_some(())
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until the cluster tolerates the loss of any single node.
    pub(crate) async fn wait_fault_tolerant(&self, index: usize) -> Result<Status, CliError> {
        let mut client = self.client(index);
        let call = ops::GetStatus::at().with(ops::GetStatusQuery::WAIT_TOLERANCE, 1).timeout(LONG_POLL_TIMEOUT);
        self.wait_for("the cluster to become fault tolerant", async || client.call(call.clone()).await.ok()).await
    }

    /// Repeats a long-poll request until the node reports that the state is reached. Retries on timeouts and connection
    /// errors.
    pub(crate) async fn long_poll<T: serde::de::DeserializeOwned>(
        &self,
        index: usize,
        call: Call<impl LongPoll>,
    ) -> Result<T, CliError> {
        let mut client = self.client(index);
        let call = call.timeout(LONG_POLL_TIMEOUT);
        let result: Result<T, Failure> = self
            .wait_for(call.target(), async || match client.call_as::<T>(call.clone()).await {
                Err(failure) if matches!(failure.class, Class::Timeout | Class::Unreachable) => None,
                response => Some(response),
            })
            .await?;
        Ok(result?)
    }

    /// Waits until an operation finishes. Returns an error if the operation failed.
    pub(crate) async fn wait_for_operation(&self, index: usize, operation: &Operation) -> Result<(), CliError> {
        let finished: Operation = self.long_poll(index, ops::GetOperation::at(&operation.id).wait("done")).await?;
        match (finished.state, finished.error) {
            (OperationState::Done, _) => Ok(()),
            (_, Some(problem)) => Err(Failure::from(problem).into()),
            _ => Err(CliError::new(Exit::Failed, format!("{} of {} failed", finished.kind, finished.subject))),
        }
    }
}

/// Whether machines can be placed on a node: it is alive, and has announced its resources.
pub(crate) fn is_schedulable(node: &Node) -> bool {
    node.liveness == Liveness::Alive && node.gossip.is_some()
}
