//! Ingress routes a domain to its machines on any node.
#![expect(clippy::disallowed_methods, reason = "writes the files of a certificate")]

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use fabric::testing::{deadline, scaled};
use smartnode_tests::{Cluster, http, poll};

const HOST: &str = "shop.example.org";

/// A web server in plain Perl. It responds with its name, the request body's length and the client's address, followed
/// by as many 64 KiB blocks as the path specifies. After a protocol upgrade it echoes all input in upper case.
const SERVER_SCRIPT: &str = r#"
    $SIG{CHLD} = "IGNORE";
    socket(S, 2, 1, 0) && setsockopt(S, 1, 2, 1) && bind(S, pack("S n x12", 2, 80)) && listen(S, 99) or die $!;
    while (1) {
        accept(C, S) or next;
        if (fork) { close(C); next }
        select(C);
        $| = 1;
        while (1) {
            %h = ();
            while (<C>) {
                s/\r?\n//;
                last if $_ eq "";
                if (/^([\w-]+): (.*)/) { $h{lc $1} = $2 } else { $h{ask} = $_ }
            }
            exit if !$h{ask};
            if ($h{upgrade}) {
                print "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: $h{upgrade}\r\n\r\n";
                print uc while read(C, $_, 1);
                exit;
            }
            ($n, $left) = (0, $h{"content-length"});
            while ($left > 0) {
                $got = read(C, $b, $left < 65536 ? $left : 65536) or exit;
                $n += $got;
                $left -= $got;
            }
            ($blocks) = $h{ask} =~ m|^\S+ /(\d*)|;
            $text = "$ARGV[0] $n $h{'x-forwarded-for'}\n";
            print "HTTP/1.1 200 OK\r\nContent-Length: ", length($text) + 65536 * $blocks, "\r\n\r\n$text";
            print "x" x 65536 for 1 .. $blocks;
        }
    }
"#;

fn connect(cluster: &Cluster) -> io::Result<TcpStream> {
    let ingress = SocketAddr::new(cluster.lab.host(0).address, 80);
    // Connect from the network outside the cluster. The socket stays in that namespace after `in_network` returns.
    let stream = cluster.in_network(None, || TcpStream::connect_timeout(&ingress, scaled(Duration::from_secs(1))))?;
    stream.set_read_timeout(Some(deadline()))?;
    Ok(stream)
}

/// Sends a request through the ingress. Returns an empty string on failure.
fn request(cluster: &Cluster, line: &str, body: &[u8]) -> String {
    let length = body.len();
    let head = format!("{line} HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    let response = connect(cluster).and_then(|mut stream| {
        stream.write_all(head.as_bytes())?;
        stream.write_all(body)?;
        io::read_to_string(stream)
    });
    response.unwrap_or_default()
}

/// Name of the machine that responded.
fn responder(response: &str) -> Option<String> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    head.starts_with("HTTP/1.1 200").then(|| body.split(' ').next().unwrap_or_default().to_owned())
}

/// A cluster with ingress on the first node, and two machines behind one domain on the others.
fn shop_cluster() -> Cluster {
    let cluster = Cluster::with_ingress(3, "door");
    cluster.cli(0, &["image", "from-host", "perl", "/usr/bin/perl"]).ok();
    for (machine, node) in [("one", "n2"), ("two", "n3")] {
        let head = ["machine", "create", machine, "--image", "perl", "--node", node, "--domain", HOST, "--wait"];
        cluster.cli(0, &[&head[..], &["--", "/usr/bin/perl", "-e", SERVER_SCRIPT, machine]].concat()).ok();
    }
    cluster
}

#[test]
#[ignore = "needs root and namespaces"]
fn domain_routes_to_any_node_and_survives_node_loss() {
    let mut cluster = shop_cluster();
    poll::until_true("both machines respond", || {
        let names: BTreeSet<String> = (0..4).filter_map(|_| responder(&request(&cluster, "GET /", b""))).collect();
        names.len() == 2
    });

    let sent = vec![b'y'; 32 << 20];
    let response = request(&cluster, "POST /512", &sent);
    let (_, body) = response.split_once("\r\n\r\n").expect("a response");
    let (line, rest) = body.split_once('\n').expect("a line");
    let fields: Vec<&str> = line.split(' ').collect();
    assert_eq!((fields[1], rest.len()), (sent.len().to_string().as_str(), 32 << 20), "{line}");
    assert!(fields[2].parse::<std::net::IpAddr>().is_ok(), "the client address is forwarded: {line}");

    let mut chat = connect(&cluster).expect("connect to the ingress");
    let head = format!("GET /chat HTTP/1.1\r\nHost: {HOST}\r\nConnection: Upgrade\r\nUpgrade: capitals\r\n\r\n");
    chat.write_all(head.as_bytes()).unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        chat.read_exact(&mut byte).unwrap();
        response.extend(byte);
    }
    assert!(response.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&response));
    chat.write_all(b"hello").unwrap();
    let mut echo = [0; 5];
    chat.read_exact(&mut echo).unwrap();
    assert_eq!(&echo, b"HELLO");

    cluster.kill_host(2);
    poll::until("the remaining machine serves all requests", || {
        let response = request(&cluster, "GET /", b"");
        assert!(responder(&response).is_some(), "a request has failed: {response:?}");
        let domains = cluster.get(0, "/v1/tenants/default/domains")?;
        let machines = domains["items"][0]["machines"].as_array()?;
        (machines.iter().filter(|machine| machine["ready"] == true).count() == 1).then_some(())
    });
    let metrics = http::get(&cluster.lab.host(0).admin_socket(), "/metrics").expect("metrics");
    assert!(metrics.contains(&format!("domain=\"{HOST}\"")), "{metrics}");

    let generated = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    let (chain, key) = (cluster.path("chain.pem"), cluster.path("key.pem"));
    std::fs::write(&chain, generated.cert.pem()).unwrap();
    std::fs::write(&key, generated.signing_key.serialize_pem()).unwrap();
    let files = ["--cert", chain.to_str().unwrap(), "--key", key.to_str().unwrap()];
    let add = |domain: &str| cluster.cli(1, &[&["certificate", "add", domain][..], &files].concat());
    add("other.example.org").expect(1, &["shop.example.org"]);
    add(HOST).ok();
    poll::until_true("HTTP redirects to HTTPS", || {
        let response = request(&cluster, "GET /a", b"").to_lowercase();
        response.contains(&format!("location: https://{HOST}/a\r\n"))
    });
}
