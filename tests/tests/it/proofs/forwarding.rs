//! HTTP forwarding from curl and h2load to nginx.
#![expect(clippy::disallowed_methods, reason = "writes the files of an image")]

use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, poll};

const NGINX: &str = "/usr/sbin/nginx";
/// nginx sends GOAWAY after `keepalive_requests`.
const CONFIG: &str = "daemon off; master_process off; user root; pid /tmp/pid; events {}
http {
  access_log off; client_body_temp_path /tmp; proxy_temp_path /tmp;
  fastcgi_temp_path /tmp; uwsgi_temp_path /tmp; scgi_temp_path /tmp;
  server {
    listen 80; listen 81 http2; keepalive_requests 50; client_max_body_size 3m;
    location / { return 200 'length=$content_length;'; }
    location /connection { return 200 '$connection'; }
    location /files { root /tmp; dav_methods PUT; create_full_put_path on; }
  }
}";

fn start_nginx(cluster: &Cluster) {
    let config = cluster.path("nginx.conf").display().to_string();
    std::fs::write(&config, CONFIG).unwrap();
    cluster.cli(0, &["image", "from-host", "web", NGINX, "/etc/passwd", "/etc/group", &config]).ok();
    let mut create = words("machine create web --image web --memory 64m --wait");
    for route in ["plain.localhost=80", "h2.localhost=81 protocol=h2c", "buffer.localhost=80 buffer"] {
        create.extend(["--domain", route]);
    }
    create.extend(["--", NGINX, "-e", "stderr", "-c", &config]);
    cluster.cli(0, &create).ok();
}

#[test]
#[ignore = "needs root and namespaces"]
fn uploads_logins_and_refused_streams_pass_between_curl_and_nginx() {
    let cluster = Cluster::with_ingress(1, "forwarding");
    start_nginx(&cluster);
    let curl = |arguments: &str| {
        let line = format!("-sk --noproxy * --max-time 60 --expect100-timeout 90 {arguments}");
        cluster.run_on(0, "curl", &words(&line)).stdout
    };
    poll::until_true("nginx responds despite the upgrade offer", || curl("--http2 http://h2.localhost/") == "length=;");

    let responses = curl("--parallel --parallel-max 12 -d hello https://h2.localhost/[1-2000]");
    assert_eq!(responses.matches("length=5;").count(), 2_000, "{}", responses.replace("length=5;", ""));

    let logged_in = curl("--ntlm -u ada:secret http://plain.localhost/connection");
    assert!(logged_in.parse::<u32>().unwrap() < curl("http://plain.localhost/connection").parse::<u32>().unwrap());

    let (file, text) = (cluster.path("upload").display().to_string(), "0123456789".repeat(200_000));
    std::fs::write(&file, &text).unwrap();
    let upload = format!("-H Expect:100-continue -T {file}");
    // curl uses HTTP/2 with HTTPS.
    for scheme in ["http", "https"] {
        for route in ["plain", "h2", "buffer"] {
            let url = format!("{scheme}://{route}.localhost/files/{scheme}-{route}");
            assert_eq!(curl(&format!("{upload} -w %{{http_code}} {url}")), "201", "{url}");
            assert!(curl(&url) == text, "{url}");
        }
    }
    assert_eq!(curl(&format!("{upload} -H Transfer-Encoding:chunked http://buffer.localhost/a")), "length=2000000;");
    std::fs::write(&file, text.repeat(2)).unwrap();
    assert!(curl(&format!("{upload} http://plain.localhost/files/large")).contains("413"));
}

#[test]
#[ignore = "needs root and namespaces"]
fn h2load_loses_no_post_while_nginx_closes_connections() {
    let cluster = Cluster::with_ingress(1, "h2load");
    start_nginx(&cluster);
    let body = cluster.path("body").display().to_string();
    std::fs::write(&body, "hello").unwrap();
    for route in ["plain", "h2"] {
        let curl = format!("-sk --noproxy * --max-time 60 https://{route}.localhost/");
        poll::until_true("nginx responds", || cluster.run_on(0, "curl", &words(&curl)).stdout == "length=;");
        for client in ["-m12 https", "-m12 http", "--h1 http"] {
            let line = format!("-n1000 -c4 -d {body} --connect-to 127.0.0.1 {client}://{route}.localhost/");
            let report = cluster.run_on(0, "h2load", &words(&line)).ok().stdout;
            let expected = ["1000 succeeded", "1000 2xx", "(9000) data"];
            assert!(expected.iter().all(|text| report.contains(text)), "{line}: {report}");
        }
    }
}
