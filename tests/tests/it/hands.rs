//! Access to machines through a node other than their own: terminals, copies and logs.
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
const RUNS: &str = "n=0; [ -f /runs ] && while read line; do n=$((n+1)); done < /runs; \
     echo >> /runs; echo run $n; while :; do sleep 1; done";
/// A script that answers at its terminal.
const PARROT: &str = "while read word; do echo \"heard $word\"; done";

/// A person at a terminal of this host.
struct Person {
    /// Both the keyboard and the screen.
    end: File,
    /// Everything that was on the screen.
    seen: RefCell<String>,
    terminal: OwnedFd,
}

impl Person {
    fn new(rows: u16, columns: u16) -> Self {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        let OpenptyResult { master, slave } = openpty(Some(&size), None::<&Termios>).expect("a terminal");
        fcntl(&master, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).expect("a terminal that does not block");
        Person { end: master.into(), seen: RefCell::default(), terminal: slave }
    }

    fn terminal(&self) -> OwnedFd {
        self.terminal.try_clone().expect("a descriptor")
    }

    fn starts(&self, mut command: Command) -> Child {
        command.stdin(self.terminal()).stdout(self.terminal()).stderr(self.terminal()).spawn().expect("the CLI")
    }

    fn types(&self, keys: &str) {
        (&self.end).write_all(keys.as_bytes()).expect("it is typed");
    }

    /// Whether the terminal reads and echoes whole lines, as it does unless a program reads every key.
    fn is_plain(&self) -> bool {
        tcgetattr(&self.terminal).expect("its settings").local_flags.contains(LocalFlags::ICANON | LocalFlags::ECHO)
    }

    fn has_seen(&self, words: &str) -> Option<()> {
        let mut part = [0; 4096];
        while let Ok(count @ 1..) = (&self.end).read(&mut part) {
            self.seen.borrow_mut().push_str(&String::from_utf8_lossy(&part[..count]));
        }
        self.seen.borrow().contains(words).then_some(())
    }

    fn sees(&self, words: &str) {
        poll::until_or(|| self.has_seen(words), || format!("{words:?} on the screen: {:?}", self.seen.borrow()));
    }

    /// Types a line again and again until its answer appears.
    fn asks(&self, line: &str, answer: &str) {
        let ask = || {
            self.types(line);
            self.has_seen(answer)
        };
        let seen = || format!("{answer:?} on the screen: {:?}", self.seen.borrow());
        poll::until_every(Duration::from_millis(200), deadline(), ask, seen);
    }

    /// Waits until a client has ended, and returns its exit code.
    fn left_by(&self, client: &mut Child) -> Option<i32> {
        let (status, _) = poll::until("the client ends", || client.try_wait().expect("a client"));
        assert!(self.is_plain(), "the terminal is as it was before");
        status.code()
    }
}

fn a_terminal_is_the_persons_own(cluster: &Cluster, at: usize) {
    let person = Person::new(30, 90);
    let mut shell = person.starts(cluster.client(at, &["exec", "-it", "web", "/bin/sh"]));
    person.types("stty size; tty\n");
    person.sees("30 90");
    person.sees("/dev/pts/0");
    assert!(!person.is_plain(), "every key goes to the program");
    let size = Command::new("stty").args(["rows", "40", "cols", "100"]).stdin(person.terminal()).status();
    assert!(size.expect("stty").success());
    kill(Pid::from_raw(shell.id().cast_signed()), Signal::SIGWINCH).expect("a signal");
    person.asks("stty size\n", "40 100");
    person.types("sleep 1000\n\x03");
    person.asks("echo $((6 * 7))\n", "42");
    person.types("exit 5\n");
    assert_eq!(person.left_by(&mut shell), Some(5));
}

fn a_console_is_left_and_its_program_stays(cluster: &Cluster, at: usize, home: usize) {
    cluster.create(at, "parrot", &["-it", "--node", &format!("n{}", home + 1)], PARROT);
    for word in ["one", "two"] {
        let person = Person::new(24, 80);
        let mut console = person.starts(cluster.client(at, &["machine", "console", "parrot"]));
        poll::until("every key goes to the program", || (!person.is_plain()).then_some(()));
        person.types(&format!("{word}\n"));
        person.sees(&format!("heard {word}"));
        person.types(CTRL_P_CTRL_Q);
        assert_eq!(person.left_by(&mut console), Some(0));
    }
    let log = cluster.cli(at, &["machine", "logs", "parrot"]).ok().stdout;
    assert!(log.contains("heard one") && log.contains("heard two"), "{log}");
}

fn a_log_goes_with_its_machine(cluster: &Cluster, at: usize, home: usize) {
    let heard = cluster.path("heard");
    let mut follow = cluster.client(at, &["logs", "-f", "web"]);
    let mut follower =
        follow.stdin(Stdio::null()).stdout(File::create(&heard).expect("a file")).spawn().expect("the CLI");
    let hears = |all: &str| {
        let is = || fs::read_to_string(&heard).unwrap_or_default();
        poll::until_or(|| (is() == all).then_some(()), || format!("the follower hears {all:?}: {:?}", is()));
    };
    hears("run 0\n");
    cluster.cli(at, &["machine", "move", "web", "--to", &format!("n{}", at + 1), "--wait"]).ok();
    hears("run 0\nrun 1\n");
    assert_eq!(cluster.cli(home, &["machine", "logs", "web"]).ok().stdout, "run 0\nrun 1\n");
    assert_eq!(cluster.cli(home, &["machine", "logs", "web", "--since", "1h", "-n", "1"]).ok().stdout, "run 1\n");
    cluster.cli(at, &["machine", "stop", "web", "--wait"]).ok();
    poll::until("there is no more to follow", || follower.try_wait().expect("a follower"));
}

/// During these copies the machine is stopped and started.
fn copies_keep_to_the_machine(cluster: &Cluster, at: usize) {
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
    // In the machine, the link leads to a path that does not exist.
    copy("web:/site/out/secret", &text(&back)).expect(1, &["No such file"]);
    copy(&text(&site.join("page")), "web:/site/out/new").expect(1, &["No such file"]);
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);

    copy("web:/site", &text(&back)).ok();
    assert_eq!(fs::read_to_string(back.join("page")).unwrap(), "hello\n");
    assert_eq!(fs::metadata(back.join("page")).unwrap().permissions().mode() & 0o777, 0o640);
    assert_eq!(fs::read_link(back.join("out")).unwrap(), outside);
}

fn the_overview_leads_to_logs_shells_and_changes(cluster: &Cluster, at: usize) {
    let person = Person::new(30, 140);
    let mut top = person.starts(cluster.client(at, &["top"]));
    person.sees("2 of 2 nodes alive");
    person.types("/web\rl");
    person.sees("run 0");
    person.types("qs");
    person.asks("echo $((6 * 7))-times\r", "42-times");
    person.seen.borrow_mut().clear();
    person.types("exit\r");
    person.sees("machines (");
    person.types(":no\rc");
    person.sees("smartnode node cordon n1? [y/N]");
    person.types("y");
    person.sees("asked: smartnode node cordon n1");
    person.types("q");
    assert_eq!(person.left_by(&mut top), Some(0));
    assert_eq!(cluster.cli(at, &["node", "inspect", "n1", "-o", "json"]).ok().json()["cordoned"], true);
    cluster.cli(at, &["node", "uncordon", "n1"]).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn hands_reach_into_machines_from_another_node() {
    let cluster = Cluster::of(2, "hands");
    let programs = ["/bin/sh", "/bin/sleep", "/bin/cat", "/bin/stty", "/usr/bin/tty"];
    cluster.cli(0, &[&["image", "from-host", IMAGE][..], &programs].concat()).ok();
    let home = owner(&cluster.create(0, "web", &[], RUNS)).expect("it has a node");
    let other = cluster.other_than(&[home]);
    a_terminal_is_the_persons_own(&cluster, other);
    the_overview_leads_to_logs_shells_and_changes(&cluster, other);
    a_console_is_left_and_its_program_stays(&cluster, other, home);
    a_log_goes_with_its_machine(&cluster, other, home);
    // Repeated after a move.
    copies_keep_to_the_machine(&cluster, home);
}
