//! Access to machines through another node: terminals, file copies and logs.
#![expect(clippy::disallowed_methods, reason = "prepares files on this host, and reads them")]

use std::cell::RefCell;
use std::fs::{self, File, Permissions};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use fabric::testing::deadline;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::pty::{OpenptyResult, Winsize, openpty};
use nix::sys::signal::{Signal, kill};
use nix::sys::termios::{LocalFlags, Termios, tcgetattr};
use nix::unistd::Pid;
use smartnode_tests::machines::{IMAGE, owner};
use smartnode_tests::{Cluster, poll};

/// Detaches from a terminal.
const CTRL_P_CTRL_Q: &str = "\x10\x11";
/// A script that prints how often it has been started.
const COUNT_STARTS_SCRIPT: &str = "n=0; [ -f /runs ] && while read line; do n=$((n+1)); done < /runs; \
     echo >> /runs; echo run $n; while :; do sleep 1; done";
/// A script that echoes its terminal input.
const ECHO_SCRIPT: &str = "while read word; do echo \"heard $word\"; done";

/// A pseudo-terminal through which a test types input and reads the screen.
struct Pty {
    master: File,
    /// All output so far.
    screen: RefCell<String>,
    terminal: OwnedFd,
}

impl Pty {
    fn new(rows: u16, columns: u16) -> Self {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        let OpenptyResult { master, slave } = openpty(Some(&size), None::<&Termios>).expect("a terminal");
        fcntl(&master, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).expect("a terminal that does not block");
        Pty { master: master.into(), screen: RefCell::default(), terminal: slave }
    }

    fn terminal(&self) -> OwnedFd {
        self.terminal.try_clone().expect("a descriptor")
    }

    fn spawn(&self, mut command: Command) -> Child {
        command.stdin(self.terminal()).stdout(self.terminal()).stderr(self.terminal()).spawn().expect("the CLI")
    }

    fn type_keys(&self, keys: &str) {
        (&self.master).write_all(keys.as_bytes()).expect("it is typed");
    }

    /// Whether the terminal is in canonical mode with echo, as opposed to raw mode.
    fn is_cooked(&self) -> bool {
        tcgetattr(&self.terminal).expect("its settings").local_flags.contains(LocalFlags::ICANON | LocalFlags::ECHO)
    }

    fn find_text(&self, text: &str) -> Option<()> {
        let mut part = [0; 4096];
        while let Ok(count @ 1..) = (&self.master).read(&mut part) {
            self.screen.borrow_mut().push_str(&String::from_utf8_lossy(&part[..count]));
        }
        self.screen.borrow().contains(text).then_some(())
    }

    fn wait_text(&self, text: &str) {
        poll::until_or(|| self.find_text(text), || format!("{text:?} on the screen: {:?}", self.screen.borrow()));
    }

    /// Types a line repeatedly until `expected` appears.
    fn type_until(&self, line: &str, expected: &str) {
        let attempt = || {
            self.type_keys(line);
            self.find_text(expected)
        };
        let message = || format!("{expected:?} on the screen: {:?}", self.screen.borrow());
        poll::until_every(Duration::from_millis(200), deadline(), attempt, message);
    }

    /// Waits for a client to exit, checks that it restored the terminal, and returns its exit code.
    fn wait_exit(&self, client: &mut Child) -> Option<i32> {
        let (status, _) = poll::until("the client ends", || client.try_wait().expect("a client"));
        assert!(self.is_cooked(), "the terminal is as it was before");
        status.code()
    }
}

fn check_exec_terminal(cluster: &Cluster, at: usize) {
    let pty = Pty::new(30, 90);
    let mut shell = pty.spawn(cluster.client(at, &["exec", "-it", "web", "/bin/sh"]));
    pty.type_keys("stty size; tty\n");
    pty.wait_text("30 90");
    pty.wait_text("/dev/pts/0");
    assert!(!pty.is_cooked(), "the terminal is in raw mode");
    let size = Command::new("stty").args(["rows", "40", "cols", "100"]).stdin(pty.terminal()).status();
    assert!(size.expect("stty").success());
    kill(Pid::from_raw(shell.id().cast_signed()), Signal::SIGWINCH).expect("a signal");
    pty.type_until("stty size\n", "40 100");
    pty.type_keys("sleep 1000\n\x03");
    pty.type_until("echo $((6 * 7))\n", "42");
    pty.type_keys("exit 5\n");
    assert_eq!(pty.wait_exit(&mut shell), Some(5));
}

fn check_console_detach(cluster: &Cluster, at: usize, node: usize) {
    cluster.create_machine(at, "parrot", &["-it", "--node", &format!("n{}", node + 1)], ECHO_SCRIPT);
    for word in ["one", "two"] {
        let pty = Pty::new(24, 80);
        let mut console = pty.spawn(cluster.client(at, &["machine", "console", "parrot"]));
        poll::until_true("the terminal is in raw mode", || !pty.is_cooked());
        pty.type_keys(&format!("{word}\n"));
        pty.wait_text(&format!("heard {word}"));
        pty.type_keys(CTRL_P_CTRL_Q);
        assert_eq!(pty.wait_exit(&mut console), Some(0));
    }
    let log = cluster.cli(at, &["machine", "logs", "parrot"]).ok().stdout;
    assert!(log.contains("heard one") && log.contains("heard two"), "{log}");
}

fn check_logs_across_move(cluster: &Cluster, at: usize, node: usize) {
    let output = cluster.path("heard");
    let mut follow = cluster.client(at, &["logs", "-f", "web"]);
    let mut follower =
        follow.stdin(Stdio::null()).stdout(File::create(&output).expect("a file")).spawn().expect("the CLI");
    let wait_output = |expected: &str| {
        let actual = || fs::read_to_string(&output).unwrap_or_default();
        poll::until_or(
            || (actual() == expected).then_some(()),
            || format!("the follower receives {expected:?}: {:?}", actual()),
        );
    };
    wait_output("run 0\n");
    cluster.cli(at, &["machine", "move", "web", "--to", &format!("n{}", at + 1), "--wait"]).ok();
    wait_output("run 0\nrun 1\n");
    assert_eq!(cluster.cli(node, &["machine", "logs", "web"]).ok().stdout, "run 0\nrun 1\n");
    assert_eq!(cluster.cli(node, &["machine", "logs", "web", "--since", "1h", "-n", "1"]).ok().stdout, "run 1\n");
    cluster.cli(at, &["machine", "stop", "web", "--wait"]).ok();
    poll::until("the follower exits", || follower.try_wait().expect("a follower"));
}

/// Checks that `machine cp` cannot follow symlinks to the host. The first copy runs while the machine is stopped.
fn check_cp_is_confined(cluster: &Cluster, at: usize) {
    let [site, outside, back] = ["site", "outside", "back"].map(|name| cluster.path(name));
    fs::create_dir(&site).unwrap();
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("secret"), "of the host\n").unwrap();
    fs::write(site.join("page"), "hello\n").unwrap();
    fs::set_permissions(site.join("page"), Permissions::from_mode(0o640)).unwrap();
    symlink(&outside, site.join("out")).unwrap();
    let copy = |from: &str, to: &str| cluster.cli(at, &["machine", "cp", from, to]);
    let text = |path: &Path| path.to_str().unwrap().to_owned();

    copy(&text(&site), "web:/site").ok();
    cluster.cli(at, &["machine", "start", "web", "--wait"]).ok();
    assert_eq!(cluster.exec(at, "web", &["/bin/cat", "/site/page"]).ok().stdout, "hello\n");
    // The symlink must be resolved inside the machine, where its target does not exist.
    copy("web:/site/out/secret", &text(&back)).expect(1, &["No such file"]);
    copy(&text(&site.join("page")), "web:/site/out/new").expect(1, &["No such file"]);
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);

    copy("web:/site", &text(&back)).ok();
    assert_eq!(fs::read_to_string(back.join("page")).unwrap(), "hello\n");
    assert_eq!(fs::metadata(back.join("page")).unwrap().permissions().mode() & 0o777, 0o640);
    assert_eq!(fs::read_link(back.join("out")).unwrap(), outside);
}

fn check_top(cluster: &Cluster, at: usize) {
    let pty = Pty::new(30, 140);
    let mut top = pty.spawn(cluster.client(at, &["top"]));
    pty.wait_text("2/2 nodes alive");
    pty.type_keys("/web\rl");
    pty.wait_text("run 0");
    pty.type_keys("qs");
    pty.type_until("echo $((6 * 7))-times\r", "42-times");
    pty.screen.borrow_mut().clear();
    pty.type_keys("exit\r");
    pty.wait_text("machines (");
    pty.type_keys(":no\rc");
    pty.wait_text("smartnode node cordon n1? [y/N]");
    pty.type_keys("y");
    pty.wait_text("requested: smartnode node cordon n1");
    pty.type_keys("q");
    assert_eq!(pty.wait_exit(&mut top), Some(0));
    assert_eq!(cluster.cli(at, &["node", "inspect", "n1", "-o", "json"]).ok().json()["cordoned"], true);
    cluster.cli(at, &["node", "uncordon", "n1"]).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn terminals_logs_and_cp_work_through_another_node() {
    let cluster = Cluster::new(2, "hands");
    let programs = ["/bin/sh", "/bin/sleep", "/bin/cat", "/bin/stty", "/usr/bin/tty"];
    cluster.cli(0, &[&["image", "from-host", IMAGE][..], &programs].concat()).ok();
    let node = owner(&cluster.create_machine(0, "web", &[], COUNT_STARTS_SCRIPT)).expect("the machine has a node");
    let other = cluster.other_than(&[node]);
    check_exec_terminal(&cluster, other);
    check_top(&cluster, other);
    check_console_detach(&cluster, other, node);
    check_logs_across_move(&cluster, other, node);
    // The machine has moved away from `node`, so requests to `node` are now forwarded.
    check_cp_is_confined(&cluster, node);
}
