//! Runs scripts and waits for conditions. A failure panics, which fails the current test.

use std::fmt::Debug;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The limit for one script or condition. An unoptimized binary on an emulated CPU needs minutes for some steps.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) success: bool,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Output {
    /// Returns the standard output of a script that must have succeeded.
    #[track_caller]
    pub(crate) fn checked(self, script: &str) -> String {
        assert!(self.success, "failed: {script}\n{}\n{}", self.stdout, self.stderr);
        self.stdout
    }
}

pub(crate) fn quote(text: &str) -> String {
    shlex::try_quote(text).expect("no NUL character").into_owned()
}

pub(crate) fn quote_path(path: &Path) -> String {
    quote(&path.to_string_lossy())
}

/// Runs a script outside the emulated host, in the network namespace of its router.
pub(crate) fn try_local(script: &str) -> Output {
    let mut command = Command::new("timeout");
    command.args(["--foreground", "--verbose", &TIMEOUT.as_secs().to_string(), "bash", "-ec", script]);
    let output = command.stdin(Stdio::null()).output().expect("failed to start bash");
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    Output { success: output.status.success(), stdout: text(&output.stdout), stderr: text(&output.stderr) }
}

#[track_caller]
pub(crate) fn local(script: &str) -> String {
    try_local(script).checked(script)
}

/// Polls until `accept` returns true for an observation, and returns that one.
#[track_caller]
pub(crate) fn until<T: Debug>(condition: &str, mut observe: impl FnMut() -> T, accept: impl Fn(&T) -> bool) -> T {
    println!("    waiting until {condition}");
    let (started, mut report_after) = (Instant::now(), Duration::from_secs(90));
    loop {
        let polled = Instant::now();
        let value = observe();
        if accept(&value) {
            return value;
        }
        assert!(started.elapsed() < TIMEOUT, "timed out waiting until {condition}; last result: {value:?}");
        if started.elapsed() > report_after {
            report_after *= 2;
            println!("    still waiting: {:.300}", format!("{value:?}"));
        }
        // Polls compete with the node for the emulated CPU.
        let pause = (started.elapsed() / 8).max(polled.elapsed());
        std::thread::sleep(pause.clamp(Duration::from_secs(1), Duration::from_secs(6)));
    }
}
