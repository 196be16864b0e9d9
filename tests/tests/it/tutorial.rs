//! Runs the commands and files of docs/guides/tutorial.md on three test hosts.
//!
//! The hosts have no internet access and no systemd. The ACME test server Pebble replaces Let's Encrypt, a local
//! registry with this host's PostgreSQL replaces Docker Hub, and scripts replace `apt` and `systemctl`.
#![expect(clippy::disallowed_methods, reason = "writes files and drives real processes")]

use std::fs;
use std::process::{Child, Command, Stdio};

use smartnode_tests::guards::DetachedDaemon;
use smartnode_tests::machines::owner;
use smartnode_tests::registry::Registry;
use smartnode_tests::{Cluster, CommandOutput, poll, postgres, project, smartnode};

/// Pairs of text in the tutorial and its replacement in this test.
const SUBSTITUTIONS: [(&str, &str); 3] = [
    ("192.0.2.1", "10.77.0.1"),
    ("--acme-directory letsencrypt", "--acme-directory https://10.77.0.254:14000/dir"),
    ("postgres:17", "http://127.0.0.1:5000/postgres:17"),
];

const DNS_RECORDS: &str =
    "10.77.0.1 guestbook.example.org\n10.77.0.2 guestbook.example.org\n10.77.0.3 guestbook.example.org\n";

const HOST_FUNCTIONS: &str = r#"
    apt() { :; }
    mkdir -p "$SMARTNODE_DATA_DIR.bin"
    PATH="$SMARTNODE_DATA_DIR.bin:$PATH"
    install /dev/stdin "$SMARTNODE_DATA_DIR.bin/systemctl" <<'END'
#!/bin/sh
case "$1" in
    show) echo loaded ;;
    cat) echo "ExecStart=$(command -v smartnode) start --data-dir $SMARTNODE_DATA_DIR --config $SMARTNODE_CONFIG" ;;
    start | restart) exec env -u SMARTNODE_NAME -u SMARTNODE_ADVERTISE smartnode start --detach ;;
esac
END
"#;

const PEBBLE_CONFIG: &str = r#"{"pebble": {
    "listenAddress": "10.77.0.254:14000", "managementListenAddress": "10.77.0.254:15000",
    "certificate": "pebble.pem", "privateKey": "pebble.key", "httpPort": 80, "tlsPort": 443
}}"#;

/// Builds a PostgreSQL image that starts like the one on Docker Hub. `$pg` is PostgreSQL's installation directory.
const BUILD_POSTGRES_IMAGE: &str = r#"
    mkdir -p rootfs/var/lib/postgresql/data
    binaries=($pg/bin/{postgres,initdb} $pg/lib/{plpgsql,dict_snowball}.so /bin/{sh,mkdir,chown,setpriv})
    libraries=$(ldd "${binaries[@]}" | grep -oP '/\S+(?= \()' | sort -u)
    cp -rL --parents "${binaries[@]}" $libraries /etc/{passwd,group} /usr/share/zoneinfo/UTC \
        /usr/share/postgresql/*/{*.*,timezonesets,tsearch_data/*.stop,extension/plpgsql*} rootfs
    cat > rootfs/entrypoint << 'END'
        set -e
        mkdir -p "$PGDATA" /var/run/postgresql
        chown postgres "$PGDATA" /var/run/postgresql
        as="setpriv --reuid=postgres --regid=postgres --init-groups"
        if [ ! -s "$PGDATA/PG_VERSION" ]; then
            read -r password < "$POSTGRES_PASSWORD_FILE"
            echo "$password" > /password
            $as initdb --pwfile=/password --auth=scram-sha-256 --encoding=UTF8
            echo 'host all all all scram-sha-256' >> "$PGDATA/pg_hba.conf"
        fi
        exec $as "$@" -h '*'
END
    umoci init --layout layout
    umoci new --image layout:postgres
    umoci insert --image layout:postgres rootfs /
    umoci config --image layout:postgres --config.entrypoint=/bin/sh --config.entrypoint=/entrypoint \
        --config.env=PATH=$pg/bin:/bin --config.stopsignal=SIGINT --config.volume=/var/lib/postgresql/data
"#;

#[derive(Debug, PartialEq)]
enum Step<'a> {
    Run { location: &'a str, script: String },
    Save { name: &'a str, content: String },
    ExpectOutput(String),
    PowerOff,
    PowerOn,
}

/// Turns every code block and test marker into a step.
fn parse_steps(page: &str) -> Vec<Step<'_>> {
    let (mut steps, mut lines) = (Vec::new(), page.lines());
    while let Some(line) = lines.next() {
        let mut block = lines.by_ref().take_while(|line| *line != "```");
        let mut header = |prefix: &str| {
            let header = block.next().and_then(|first| first.strip_prefix(prefix));
            header.unwrap_or_else(|| panic!("a {line} block must start with {prefix:?}"))
        };
        steps.push(match line {
            "<!-- test: power off -->" => Step::PowerOff,
            "<!-- test: power on -->" => Step::PowerOn,
            "```text" => Step::ExpectOutput(join_lines(block)),
            "```sh" => Step::Run { location: header("# on "), script: join_lines(block) },
            _ if line.starts_with("```") => Step::Save { name: header("# "), content: join_lines(block) },
            _ => continue,
        });
    }
    steps
}

fn join_lines<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Runs a command that must succeed, and returns its standard output.
fn run(mut command: Command) -> String {
    let output = CommandOutput::from_output(&command.output().expect("start the shell"));
    eprint!("{}{}", output.stderr, output.stdout);
    output.ok().stdout
}

/// The tutorial's hosts and the ACME server.
struct Environment {
    cluster: Cluster,
    pebble: Option<Child>,
}

impl Environment {
    fn new() -> Self {
        let mut environment = Environment { cluster: Cluster::with_hosts(3, "tutor"), pebble: None };
        let tls = rcgen::generate_simple_self_signed(["10.77.0.254".to_owned()]).unwrap();
        environment.save("pebble.pem", &tls.cert.pem());
        environment.save("pebble.key", &tls.signing_key.serialize_pem());
        environment.save("pebble.json", PEBBLE_CONFIG);
        environment.save("hosts", DNS_RECORDS);
        let mut pebble = environment.external_shell("PEBBLE_VA_NOSLEEP=1 exec pebble -config pebble.json");
        environment.pebble = Some(pebble.env("PEBBLE_WFE_NONCEREJECT", "0").spawn().unwrap());
        let fetch_root = "curl -fs --cacert pebble.pem -o root.pem https://10.77.0.254:15000/roots/0";
        poll::until_true("Pebble responds (install it with scripts/setup tutorial)", || {
            environment.external_shell(fetch_root).status().unwrap().success()
        });
        environment
    }

    fn save(&self, name: &str, content: &str) {
        fs::write(self.cluster.path(name), content).unwrap();
    }

    /// Prepares bash to run a script in a clean environment, so that the developer's proxy settings and CLI contexts do
    /// not apply.
    fn shell(&self, mut bash: Command, script: &str) -> Command {
        let path = format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", smartnode().parent().unwrap().display());
        bash.args(["-euc", script]).current_dir(self.cluster.path("")).stdin(Stdio::null());
        bash.env_clear().env("PATH", path).env("HOME", self.cluster.path(""));
        bash
    }

    /// A shell outside the cluster that resolves the tutorial's domain and trusts Pebble's root certificate.
    fn external_shell(&self, script: &str) -> Command {
        let mut bash = Command::new("nsenter");
        bash.arg(format!("--net=/run/netns/{}", self.cluster.lab.switch_namespace()));
        bash.args(["unshare", "--mount", "--propagation", "slave", "bash"]);
        let prelude = "mount --bind hosts /etc/hosts\nexport CURL_CA_BUNDLE=root.pem RESOLV_MULTI=on";
        self.shell(bash, &format!("{prelude}\n{script}"))
    }

    fn host_shell(&self, at: usize, script: &str) -> Command {
        let host = self.cluster.lab.host(at);
        let mut bash = self.shell(self.cluster.command_on(at, "bash"), &format!("{HOST_FUNCTIONS}{script}"));
        bash.env("SMARTNODE_NAME", &host.name)
            .env("SMARTNODE_ADVERTISE", format!("{}:7420", host.address))
            .env("SMARTNODE_DATA_DIR", &host.data_dir)
            .env("SMARTNODE_CONFIG", self.cluster.path("smartnode.toml"))
            .env("SMARTNODE_ADMIN_SOCKET", host.admin_socket())
            .env("SMARTNODE_ADMIN", format!("unix:{}", host.admin_socket().display()))
            .env("SMARTNODE_TEST_LOAD_DIR", host.load_dir.as_ref().unwrap())
            .env("SSL_CERT_FILE", self.cluster.path("pebble.pem"));
        bash
    }

    fn start_registry(&self) -> Registry {
        run(self.host_shell(0, &format!("pg={}{BUILD_POSTGRES_IMAGE}", postgres::INSTALL_DIR)));
        let registry = Registry::start(&self.cluster, 5000, "");
        registry.push(&self.cluster, self.cluster.path("layout:postgres").to_str().unwrap(), "postgres:17");
        registry
    }

    /// Runs a script on the hosts that the tutorial's `# on LOCATION` line names, and returns its output.
    fn run_at(&self, location: &str, script: &str, failed_host: Option<usize>) -> String {
        eprintln!("\n# on {location}\n{script}");
        let hosts = match location {
            "your computer" => return run(self.external_shell(script)),
            "every host" => vec![0, 1, 2],
            "n1" => vec![0],
            "n2 and n3" => vec![1, 2],
            "a remaining host" => vec![self.cluster.other_than(failed_host.as_slice())],
            _ => panic!("unknown location {location:?}"),
        };
        hosts.into_iter().map(|at| run(self.host_shell(at, script))).collect()
    }

    fn power_off(&mut self, at: usize) {
        drop(DetachedDaemon::on(self.cluster.lab.host(at)));
        self.cluster.kill_host(at);
    }
}

impl Drop for Environment {
    fn drop(&mut self) {
        for at in 0..self.cluster.lab.hosts().len() {
            self.power_off(at);
            // Point at the detached daemon's own log, which the cluster prints if the test has failed.
            let host = self.cluster.lab.host_mut(at);
            host.log = host.data_dir.join("smartnode.log");
        }
        if let Some(pebble) = &mut self.pebble {
            let _ = pebble.kill();
            let _ = pebble.wait();
        }
    }
}

#[test]
#[ignore = "needs root, namespaces, PostgreSQL and Pebble"]
fn tutorial_application_serves_https_and_survives_host_loss() {
    assert!(postgres::is_installed(), "PostgreSQL 15 is not installed: run scripts/setup tutorial");
    let mut page = fs::read_to_string(project::root().join("docs/guides/tutorial.md")).unwrap();
    for (public, local) in SUBSTITUTIONS {
        assert!(page.contains(public), "the tutorial no longer contains {public}");
        page = page.replace(public, local);
    }
    let steps = parse_steps(&page);
    let mut after_failure = steps.iter().skip_while(|step| **step != Step::PowerOff);
    assert!(after_failure.any(|step| matches!(step, Step::ExpectOutput(_))), "no output is checked after the failure");

    let mut environment = Environment::new();
    let _registry = environment.start_registry();
    let (mut output, mut failed_host) = (String::new(), None);
    for step in steps {
        match step {
            Step::Run { location, script } => {
                let token = output.split_whitespace().find(|word| word.starts_with("sn1-")).unwrap_or_default();
                output = environment.run_at(location, &script.replace("TOKEN", token), failed_host);
            }
            Step::Save { name, content } => environment.save(name, &content),
            Step::ExpectOutput(expected) => assert!(output.ends_with(&expected), "no {expected:?} in {output:?}"),
            Step::PowerOff => {
                environment.cluster.wait_synced(0, "guestbook-data");
                failed_host = environment.cluster.inspect(0, "guestbook-db-1").as_ref().and_then(owner);
                environment.power_off(failed_host.expect("the database has a node"));
            }
            Step::PowerOn => {
                run(environment.host_shell(failed_host.expect("a host is off"), "systemctl start smartnode"));
            }
        }
    }
}
