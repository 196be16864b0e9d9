//! Redis under redis-benchmark load, while a separate client increments a counter.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::process::Stdio;
use std::thread::JoinHandle;

use fabric::testing::deadline;
use smartnode_tests::{Cluster, poll};

use super::{Database, LastWrites, WriteAck, now_ms};

const PORT: u16 = 6379;

/// Redis that syncs each write to disk before it responds.
pub(crate) struct Redis;

/// Increments a counter until the connection closes, and returns the acknowledgements.
fn run_counter(stream: TcpStream, run: u32) -> Vec<WriteAck> {
    let (mut reader, mut acks) = (BufReader::new(&stream), Vec::new());
    loop {
        let mut response = String::new();
        let sent = (&stream).write_all(format!("HINCRBY written {run} 1\r\n").as_bytes());
        let read = sent.and_then(|()| reader.read_line(&mut response));
        let count = response.strip_prefix(':').and_then(|number| number.trim_end().parse().ok());
        let (Ok(1..), Some(write)) = (read, count) else { return acks };
        acks.push(WriteAck { client: (run, 0), write, at_ms: now_ms() });
    }
}

impl Database for Redis {
    fn create(&self, cluster: &Cluster) {
        cluster.cli(0, &["image", "from-host", "redis", "/usr/bin/redis-server"]).ok();
        let head = ["machine", "create", "db", "--image", "redis", "--network", "none", "--volume", "data:/data"];
        let serve = ["--", "/usr/bin/redis-server", "--dir", "/data", "--appendonly", "yes", "--appendfsync", "always"];
        cluster.cli(0, &[&head[..], &["--publish", "6379:6379", "--wait"], &serve].concat()).ok();
        poll::until("Redis responds", || self.last_writes(cluster, 0));
    }

    fn start_writers(&self, cluster: &Cluster, at: usize, run: u32) -> JoinHandle<Vec<WriteAck>> {
        let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, PORT));
        let stream = cluster.in_network(Some(at), connect).expect("a published port");
        stream.set_read_timeout(Some(deadline())).expect("set the timeout");
        let mut load = cluster.command_on(at, "redis-benchmark");
        load.args(["-q", "-l", "-c", "4", "-t", "set", "-r", "100000", "-d", "100"]);
        let load = load.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let mut load = load.expect("redis-benchmark runs");
        std::thread::spawn(move || {
            let acks = run_counter(stream, run);
            let _ = load.kill();
            load.wait().expect("a child");
            acks
        })
    }

    fn last_writes(&self, cluster: &Cluster, at: usize) -> Option<LastWrites> {
        // Use a timeout: while the machine is down, its published port accepts connections but does not respond.
        let reply = cluster.run_on(at, "timeout", &["5", "redis-cli", "-e", "--raw", "HGETALL", "written"]);
        let numbers: Vec<u64> = reply.stdout.lines().filter_map(|line| line.parse().ok()).collect();
        let written = numbers.as_chunks::<2>().0.iter().map(|pair| ((pair[0] as u32, 0), pair[1])).collect();
        (reply.code == 0).then_some(written)
    }
}
