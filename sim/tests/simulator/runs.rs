//! Runs the simulator's binary: one process per seed, as determinism requires.

use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

pub(crate) struct Run {
    arguments: String,
    child: Child,
}

/// Starts a run with these arguments, separated by spaces.
pub(crate) fn start_run(arguments: &str) -> Run {
    spawn_sim(&format!("run {arguments}"))
}

/// Starts the simulator with these arguments, separated by spaces.
pub(crate) fn spawn_sim(arguments: &str) -> Run {
    // A simulation has no deadlines, unlike the real clusters that run beside it.
    let child = Command::new("nice")
        .args(["-n", "5", env!("CARGO_BIN_EXE_smartnode-sim")])
        .args(arguments.split_whitespace())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the simulator starts");
    Run { arguments: arguments.to_owned(), child }
}

/// Runs the simulator once per command line, two at a time, and asserts that every run succeeds. The simulator's tests
/// run one after another, so a test with a single process would leave a core idle.
pub(crate) fn expect_all_succeed(commands: &[String]) {
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some(arguments) = commands.get(next.fetch_add(1, Ordering::Relaxed)) {
            spawn_sim(arguments).expect_success();
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(work);
        work();
    });
}

impl Run {
    pub(crate) fn output(self) -> Output {
        self.child.wait_with_output().expect("the simulator ends")
    }

    /// Waits for the process and returns its exit code, stdout and stderr.
    pub(crate) fn finish(self) -> (Option<i32>, String, String) {
        let output = self.output();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    }

    /// Waits for the process, asserts success and returns its stdout.
    pub(crate) fn expect_success(self) -> String {
        let arguments = self.arguments.clone();
        let output = self.output();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (out, err) = (text(&output.stdout), text(&output.stderr));
        assert!(output.status.success(), "smartnode-sim {arguments}\n{out}\n{err}");
        out
    }
}
