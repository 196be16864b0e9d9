//! Access rules of routes, set with the CLI and used with curl and git.

use smartnode_tests::connectivity::wait_eq;
use smartnode_tests::tenants::words;
use smartnode_tests::{Cluster, CommandOutput};

const HOST: &str = "code.example.org";
/// The password is `secret`. The hash comes from libxcrypt, not from the library that verifies it.
const USER: &str = "ann:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a";

/// Lists one git branch, authenticates the cookie `session=1` at `/check`, and echoes all other requests.
const SERVER_SCRIPT: &str = r#"
    $SIG{CHLD} = "IGNORE";
    socket(S, 2, 1, 0) && setsockopt(S, 1, 2, 1) && bind(S, pack("S n x12", 2, 80)) && listen(S, 99) or die $!;
    while (1) {
        accept(C, S) or next;
        if (fork) { close(C); next }
        $/ = "\r\n\r\n";
        $_ = <C>;
        ($head, $body) = ("200 OK", lc);
        $body = "1" x 40 . "\trefs/heads/main\n" if m|^GET \S+/info/refs|;
        $body = "ref: refs/heads/main\n" if m|^GET \S+/HEAD|;
        $head = /session=1/ ? "200 OK\r\nRemote-User: cleo" : "302 Found\r\nLocation: /login" if m|^GET /check|;
        print C "HTTP/1.1 $head\r\nConnection: close\r\nContent-Length: ", length($body), "\r\n\r\n$body";
        exit;
    }
"#;

fn create_server(cluster: &Cluster, name: &str, domains: &[String]) {
    let mut arguments = vec!["machine", "create", name, "--image", "perl", "--wait"];
    arguments.extend(domains.iter().flat_map(|domain| ["--domain", domain.as_str()]));
    arguments.extend(["--", "/usr/bin/perl", "-e", SERVER_SCRIPT]);
    cluster.cli(0, &arguments).ok();
}

fn list_branches(cluster: &Cluster, credentials: &str, path: &str) -> CommandOutput {
    let line = format!("-c http.curloptResolve={HOST}:80:10.77.0.1 ls-remote http://{credentials}@{HOST}{path}");
    let mut git = cluster.command_on(1, "git");
    git.envs([("no_proxy", "*"), ("NO_PROXY", "*"), ("GIT_TERMINAL_PROMPT", "0"), ("GIT_CONFIG_GLOBAL", "/dev/null")]);
    CommandOutput::from_output(&git.current_dir("/").args(words(&line)).output().expect("git runs"))
}

#[test]
#[ignore = "needs root and namespaces"]
fn access_rules_apply_to_curl_and_git() {
    let mut cluster = Cluster::with_hosts(2, "rules");
    cluster.lab.start_daemon(0, &["init", "--ingress", "--ingress-default-domain", HOST]).expect("a daemon");
    cluster.wait_ready(0);
    cluster.run_ok("image from-host perl /usr/bin/perl");
    create_server(&cluster, "auth", &["auth.example.org".to_owned()]);
    let routes = [
        " bearer allow-http",
        "/office allow=10.77.0.2",
        "/admin allow=192.0.2.0/24",
        "/search rate=1/h burst=2",
        &format!("/private basic-auth={USER} allow-http"),
        &format!("/secure basic-auth={USER}"),
        "/wiki forward-auth=http://auth.example.org/check auth-header=Remote-User allow-http",
    ];
    create_server(&cluster, "code", &routes.map(|route| format!("{HOST}{route}")));
    let curl = |rest: &str| {
        let line = format!("-si --noproxy * --path-as-is -m 30 --resolve {HOST}:80:10.77.0.1 http://{HOST}{rest}");
        cluster.run_on(1, "curl", &words(&line)).stdout
    };
    let status = |rest: &str| curl(rest).get(9..12).unwrap_or_default().to_owned();
    wait_eq("200", || status("/"));
    wait_eq("ok\n", || cluster.fetch_on(1, "http://10.77.0.1/.well-known/smartnode-health"));
    // A default domain with forward authentication redirects unknown hosts to itself.
    assert!(curl("/ -H Host:other.example").contains("location: http://code.example.org/\r"));
    assert_eq!(["/office", "/admin", "/%61dmin"].map(status), ["200", "403", "403"]);
    // An ambiguous path is subject to the rules of all routes, and one of them requires HTTPS.
    assert_eq!(status("/office/../admin"), "301");
    let flags = format!("-sik --noproxy * --path-as-is -m 30 --resolve {HOST}:443:10.77.0.1");
    let ambiguous = cluster.run_on(1, "curl", &words(&format!("{flags} https://{HOST}/office/../admin"))).stdout;
    assert_eq!(ambiguous.split(' ').nth(1), Some("403"), "{ambiguous}");
    assert_eq!(["/search"; 3].map(status), ["200", "200", "429"]);

    assert_eq!(status("/private"), "401");
    assert!(curl("/private -u ann:secret").contains("x-forwarded-user: ann\r"));
    assert!(list_branches(&cluster, "ann:secret", "/private/a.git").ok().stdout.contains("refs/heads/main"));
    list_branches(&cluster, "ann:wrong", "/private/a.git").expect(128, &["Authentication failed"]);

    // The domain has no certificate, so HTTPS uses the self-signed one.
    assert!(curl("/secure -u ann:secret").contains(&format!("location: https://{HOST}/secure\r")));
    let secure = curl(&format!("/secure -u ann:secret --location-trusted -k --resolve {HOST}:443:10.77.0.1"));
    assert!(secure.contains("x-forwarded-user: ann\r"), "{secure}");

    wait_eq("302", || status("/wiki"));
    let echoed = curl("/wiki -b session=1 -H Remote-Groups:admins");
    assert!(echoed.contains("remote-user: cleo\r") && !echoed.contains("admins"), "{echoed}");
    assert_eq!(["/wiki -X POST", "/wiki -X POST -b session=1"].map(status), ["302", "200"]);
    cluster.run_ok("machine update auth --domain none");
    wait_eq("503", || status("/wiki -b session=1"));

    cluster.run_ok("member add ben --role viewer");
    let created = cluster.run_ok("token create --api --member ben -o json").json();
    let credentials = format!("git:{}", created["token"].as_str().unwrap());
    cluster.run_ok(&format!("ingress update {HOST} --login members"));
    wait_eq("401", || status("/"));
    assert_eq!(status("/office"), "301");
    assert!(list_branches(&cluster, &credentials, "/a.git").ok().stdout.contains("refs/heads/main"));
    let echoed = curl(&format!("/ -u {credentials}"));
    assert!(echoed.contains("x-forwarded-user: ben\r") && !echoed.contains("authorization"), "{echoed}");
}
