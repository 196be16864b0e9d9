//! Tests of the whole command line.

mod access;
mod git;
mod global_flags;
mod one_off;
mod requests;
mod script;

use clap::CommandFactory;
use clap::error::ErrorKind;
use smartnode_api_types::failure::Failure;
use smartnode_settings::error::{CliError, Exit};

use super::{Cli, Command, dispatch};
use crate::machine::MachineCommand;
use crate::node::NodeCommand;

/// A stub, since these tests never start a daemon.
const NO_DAEMON: dispatch::NodeCommandRunner<'_> = &|_| unreachable!();

fn parse(line: &str) -> Result<Cli, clap::Error> {
    super::parse(std::iter::once("smartnode").chain(line.split_whitespace()).map(Into::into))
}

#[test]
fn clap_definition_is_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn compose_flags_are_accepted_or_explained() {
    parse("up --wait --wait-timeout 60 --quiet-pull --stable-for 1h").unwrap();
    parse("logs --no-color").unwrap();
    for (line, tip) in [
        ("up --no-build", "only missing images"),
        ("up --no-recreate", "projects start"),
        ("up --stable-for 2h", "at most 1h"),
        ("down -t 5", "stop_grace_period"),
        ("ps --services", "config --services"),
        ("pull", "--pull always"),
        ("restart", "projects restart"),
    ] {
        let error = parse(line).unwrap_err().to_string();
        assert!(error.contains(tip), "{line}: {error}");
    }
}

/// An example command line for each subcommand.
const COMMAND_LINES: &[&str] = &[
    "init --detach --name n1 --zone a --label disk=ssd",
    "join n1:7420 n2:7420 --token sn1-x --data-dir /srv/n2 --listen 127.0.0.1:7420 --admin-listen 127.0.0.1:7421",
    "start --admin-socket /run/x.sock --advertise 10.0.0.1:7420 --log-format json",
    "stop --timeout 5s",
    "leave --purge --yes",
    "leave --force -y",
    "status --wait-tolerance 1 --timeout 1m -o json",
    "version -o yaml",
    "completion bash",
    "unit install",
    "unit uninstall --unit-dir /tmp",
    "service inspect",
    "token create --role worker --ttl 30m --uses 3",
    "token list -o name",
    "token revoke 0123456789abcdef",
    "node list",
    "node inspect n1",
    "node promote n1 --wait",
    "node demote n1 --yes",
    "node cordon n1",
    "node uncordon n1",
    "node drain n1 --wait",
    "node update n1 --zone a --label disk=ssd --remove-label old",
    "node relocate n1 --wait",
    "audit denied --node n1 --caller acme --last 10",
    "node remove n1 --force -y",
    "machine list --state running --node n1 -l a=b",
    "machine inspect web",
    "machine update web --memory 1g --burst-cpu none -e A=b --remove-label old --dry-run -- /bin/http",
    "machine top web --interval 5s --once",
    "top --since 24h",
    "ui --print --url https://console.example.org/",
    "machine start web --wait",
    "machine stop web",
    "machine restart web",
    "machine delete web --yes --dry-run",
    "machine exec web -- cat -n",
    "machine logs web --follow --tail 10",
    "machine forward web 8080:80",
    "machine move web --to n2 --wait --idempotency-key move-1",
    "machine move web --max-outage 500ms --dry-run",
    "machine move --cancel web",
    "node balance --dry-run",
    "node balance --auto",
    "node balance --auto 10m --dry-run",
    "node balance --auto off",
    "machine create db --image i --on-loss wait",
    "machine create db --image i --copies 2 --every 5s",
    "disk list",
    "disk restore 0a1b2c3d4e --to web --wait",
    "disk delete 0a1b2c3d4e --yes",
    "disk abandon db --yes",
    "image from-host tools /bin/sh /bin/cat",
    "image build -t web -f ci/Dockerfile --build-arg A=b --cpu 1 --memory 1GiB --disk 5GiB --timeout 5m src",
    "image create-builder",
    "image list --tenant acme",
    "image delete tools",
    "tenant create acme --parent default --machines 20 --memory 16GiB --cpu 8 --volumes 100GiB",
    "tenant update acme --memory 32GiB --machines none",
    "tenant list",
    "tenant inspect acme",
    "tenant delete acme",
    "events --follow --since 1-2",
    "doctor -o json",
    "demo --app",
    "debug bundle problem.tar.gz",
    "recover --quorum-lost --dead n3 --dead n4 --yes",
    "backup - --images --recipient age1x --recipient age1y",
    "backup cluster.backup --passphrase-file key",
    "backup --to s3://bucket/cluster --key k --every 1d --keep 7 --images",
    "backup --every never",
    "backup --schedule",
    "restore cluster.backup --check --identity key",
    "restore --from s3://bucket/cluster --at 2d --key k --check",
    "restore cluster.backup --force --name n1 --data-dir /srv/n1",
    "network create lan --subnet 10.9.0.0/24 --subnet fd09::/64 --mtu auto",
    "network create backend",
    "network list",
    "network inspect lan",
    "network delete lan",
    "network routes lan backend other/lan",
    "network float db one two --network lan --address 10.9.0.9",
    "network unfloat db",
    "network create home --attach eth0 --subnet 192.168.1.0/24",
    "vpn create laptop --network lan --label who=anna --gateway n1=vpn.example.org:7422",
    "vpn list",
    "vpn delete laptop",
    "machine create web --image i --network lan --network wan:10.8.0.7,fd08::7",
    "app init shop",
    "app dev shop --listen 8000 --cpu-time 50ms -e A=b",
    "app test",
    "app export shop --to out",
    "app deploy shop --name shop --port 8080 --instances 2 --network lan --memory 64MiB",
    "app dev shop --engine workerd",
    "app deploy shop --db --cron @daily",
    "app deploy shop --engine bun",
    "app deploy shop --preview",
    "app traffic shop 3=90 4=10",
    "app list",
    "app inspect shop",
    "app logs shop --follow -n 5",
    "app rollback shop --to 3",
    "app secrets set shop KEY",
    "app kv list shop user:",
    "app kv get shop user:7",
    "app kv list shop --namespace SESSIONS",
    "app db exec shop --file seed.sql --database LOGS",
    "app db exec --local shop",
    "app db migrate shop --baseline 0001.sql",
    "app kv put shop user:7 Ada --ttl 1h",
    "app kv delete shop user:7",
    "app kv durability shop local",
    "app kv restore shop cluster.backup --identity key --replace",
    "app kv restore shop --from /mnt/backup --key k --source-app acme/shop",
    "app delete shop --yes",
    "app-server --packed app.json --listen 0.0.0.0:8080 --once 0",
    "app-server --packed app.json --db /data/app.sqlite --cron @daily",
];

#[test]
fn all_commands_parse() {
    for line in COMMAND_LINES {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn service_and_job_commands_parse() {
    for line in [
        "unit install",
        "unit uninstall --unit-dir /tmp",
        "unit inspect",
        "service create web --image i --replicas 3 -p 8080:80 --update-order stop-first -- /bin/http",
        "service create backup --image i --schedule @daily --time-zone Europe/Berlin --retries 2 --deadline 1h",
        "service list",
        "service inspect web",
        "service update web --image next --dry-run",
        "service scale web=5 api=2..10 --cpu 70%",
        "service scale web=2..10 --metric queue_length=100 --metric-path /stats --metric-port 9090",
        "service create web --image i --scale 2..10 --metric queue_length=100",
        "service rollback web --to 3 --wait",
        "service resume web",
        "service rotate-token web",
        "service run backup",
        "service logs web --follow",
        "service delete web --yes",
    ] {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn secret_and_ca_commands_parse() {
    for line in [
        "secret create db -",
        "secret set db key.txt",
        "secret ls -o json",
        "secret inspect db",
        "secret rm db --yes",
        "secret rotate --dry-run",
        "ca status --pem",
        "ca rotate",
        "ca retire --force --dry-run",
        "machine create web --image i --secret db --secret key=key.txt",
        "machine update web --secret db=- --remove-secret key",
        "service create web --image i --secret db --api",
        "service update web --secret db",
    ] {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn ingress_commands_parse() {
    for line in [
        "start --ingress --acme-directory https://acme.example/directory --acme-contact me@example.org",
        "start --ingress=8080,8443 --trusted-proxy 10.0.0.0/8 --trusted-proxy 192.0.2.1",
        "machine create web --image i --domain shop.example.org/api=8080 --domain www.example.org",
        "machine update web --domain none",
        "ingress list -o json",
        "ingress hash-password anna --cost 12 --compose",
        "start --dnat off --ingress-threads 2 --ingress-idle-timeout 5m --ingress-default-domain example.org",
        "certificate add *.example.org --cert chain.pem --key key.pem --dry-run",
        "certificate list",
        "certificate inspect *.example.org",
        "certificate dns",
        "certificate dns --zone acme.example.org --nameserver ns.example.org --port 5353",
        "certificate dns --zone off --yes",
        "certificate delete *.example.org --yes",
    ] {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn image_commands_parse() {
    for line in [
        "image pull nginx:1.27 --name web --platform linux/arm64",
        "image import - --name app --image app:2",
        "image export nginx:1.27 -",
        "image list --check",
        "image inspect ghcr.io/owner/app:2",
        "image prefetch web --node n1 --node n2",
        "image login ghcr.io -u me --password-stdin",
        "image logout",
        "machine create web --image nginx:1.27 --pull always --network none",
        "machine update web --pull",
    ] {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn compose_commands_parse() {
    for line in [
        "up -f compose.yaml -f more.yaml --profile debug --env-file x.env -p shop --build --remove-orphans -d web",
        "up --pull always --wait",
        "up --sync web",
        "up --sync=delete",
        "down -v --yes",
        "ps web",
        "logs web db -f -n 5 -t --since 10m",
        "config --services -o json",
        "export -p shop",
        "catalog init wiki handbook --from git@git.example:catalog --branch stable",
    ] {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn exec_console_and_copy_commands_parse() {
    for line in [
        "machine exec -it -u 1000:1000 -w /srv -e A=b --env PATH web sh",
        "machine create web --image i -it",
        "run --env-file shop.env -e PATH nginx",
        "machine console web",
        "machine cp -L web:/etc/hosts .",
        "machine cp - web:/srv --archive",
        "machine logs web --since 10m --until 2026-01-31T12:00:00Z",
    ] {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn volume_and_snapshot_commands_parse() {
    for line in [
        "machine create db --image i -v data:/var/lib/data --volume conf:/etc/db:ro",
        "volume create data --size 20GiB --copies 2 --every 5s",
        "volume create media --host-path /srv/media --node nas",
        "volume create media --nfs nas:/media",
        "service create web --image i --replicas 3 -v data-#:/data",
        "volume ls",
        "volume inspect data",
        "volume grow data 30GiB",
        "volume copies data 1 --every 1m",
        "volume clone data trial --wait",
        "volume rm trial --yes",
        "volume move trial --to n2 --wait",
        "volume accept-loss data --yes",
        "volume create data --verify first --throttle off --grow-to 40GiB",
        "volume create data --copies 1 --replication sync",
        "volume copies data 0 --replication async",
        "volume grow data --grow-to none",
        "volume trim data",
        "snapshot schedule data --every 1h --keep 3 --keep-daily 7 --group",
        "snapshot schedule data --off",
        "volume copies data 1 --max-loss 1h30m",
        "volume repair data --yes",
        "volume repair data --accept-damage --yes",
        "volume retained list",
        "volume retained ls -o json",
        "volume retained restore 0a1b2c3d4e --yes",
        "volume retained restore 0a1b2c3d4e --to look -y",
        "volume retained rm 0a1b2c3d4e --yes",
        "volume retained adopt /var/lib/smartnode.old",
        "volume backup data --to s3://bucket/volumes --key k --every 1d --keep 7 --endpoint http://10.0.0.1:9000",
        "volume backup data --every never",
        "volume backup data --to /mnt/backup --before sync --after sync",
        "volume backups key k",
        "volume backups ls --from /mnt/backup --key k",
        "volume backups prune --from /mnt/backup --keep 7",
        "volume backups prune --from /mnt/backup --keep-hourly 24 --keep-daily 7 --keep-weekly 4",
        "volume backups cp -L data:/etc . --from /mnt/backup --at 2d",
        "snapshot cp before:/etc - --archive",
        "volume backups verify --from /mnt/backup --volume data --region eu-1",
        "volume restore --from /mnt/backup --at 2d again --copies 1",
        "snapshot create data before",
        "snapshot ls",
        "snapshot restore before --yes",
        "snapshot delete before --yes",
    ] {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn unimplemented_commands_are_rejected() {
    for line in ["machine resize web", "tenant quota acme"] {
        assert!(parse(line).is_err(), "{line} is of a later version");
    }
}

#[test]
fn docker_kubectl_and_incus_aliases_are_accepted() {
    for (alias, canonical) in [
        ("machine ls -l a=b", "machine list --label a=b"),
        ("machine ps", "machine list"),
        ("machine rm -f a b", "machine delete --force a b"),
        ("machine exec -it web -- sh -c ls", "machine exec --interactive --tty web -- sh -c ls"),
        ("machine exec web ls -l /", "machine exec web -- ls -l /"),
        ("exec web -it -- sh", "machine exec -it web sh"),
        ("logs -f -n 5 web", "logs web --follow --tail 5"),
        ("machine attach web", "machine console web"),
        ("machine create web --image i --restart unless-stopped", "machine create web --image i --restart always"),
        ("machine update web --restart no", "machine update web --restart never"),
        ("service inspect", "unit inspect"),
        ("service ls", "service list"),
        ("service rm -f a b", "service delete --force a b"),
        ("image ls", "image list"),
        ("image rm x", "image delete x"),
        ("node rm n1", "node remove n1"),
        ("node undrain n1", "node uncordon n1"),
        ("token rm 01", "token revoke 01"),
        ("ls", "machine list"),
        ("ls -a", "machine list --all"),
        ("container ls", "machine list"),
        ("--tenant acme rm -f a b", "machine delete --force a b"),
        ("cp a web:/b", "machine cp a web:/b"),
        ("stop web", "machine stop web"),
        ("restart web", "machine restart web"),
        ("port-forward web 8080:80", "machine forward web 8080:80"),
        ("stats --no-stream", "machine top --once"),
        ("pull nginx", "image pull nginx"),
        ("drain n1", "node drain n1"),
        ("scale web=3", "service scale web=3"),
        ("exec -T web ls", "machine exec --no-tty web ls"),
        ("logs -p shop --tail all", "logs --project-name shop"),
        ("service logs web -n all", "service logs web"),
        ("-f a.yaml --tenant ps -p up up -f b.yaml web", "up -f a.yaml -f b.yaml -p up web"),
        ("--env-file x --profile y -pshop ps", "ps -p shop --env-file x --profile y"),
        ("-f a.yaml logs -f web", "logs --follow web"),
        ("-p shop stop --wait", "projects stop"),
        ("-p shop restart", "projects restart"),
        ("-p shop stop web", "machine stop web"),
        (
            "machine create web --image i --memory 512m -p 8080:80 -e A=b -l c=d -- sh",
            "machine create web --image i --memory 512MiB --publish 8080:80 --env A=b --label c=d -- sh",
        ),
    ] {
        let command =
            |line: &str| format!("{:?}", parse(line).unwrap_or_else(|error| panic!("{line}: {error}")).command);
        assert_eq!(command(alias), command(canonical), "{alias}");
    }
    assert!(matches!(parse("stop").unwrap().command, Command::Stop(_)), "without a name it is the daemon's");
}

#[test]
fn unsupported_command_or_flag_suggests_an_alternative() {
    for (line, expected) in [
        ("images", "smartnode image list"),
        ("machine create web --rm", "smartnode machine delete"),
        ("run --cpus 2 nginx", "--burst-cpu"),
        ("rm", "Usage: smartnode machine delete"),
        ("image rename a b", "unrecognized subcommand 'rename'"),
        ("exec ls", "<CMD>"),
        ("status web", "unexpected argument 'web'"),
    ] {
        let error = parse(line).unwrap_err();
        assert!(error.use_stderr() && error.to_string().contains(expected), "{line}: {error}");
    }
    for line in ["help", "help run", "machine help create", "help rm", "rm --help"] {
        assert_eq!(parse(line).unwrap_err().kind(), ErrorKind::DisplayHelp, "{line}");
    }
}

#[test]
fn project_flags_are_refused_where_they_would_be_ignored() {
    for line in ["-p shop stop --absence 5s", "-f a.yaml machine list", "-p shop volume list"] {
        let cli = parse(&format!("--admin unix:/nonexistent/admin.sock {line}")).unwrap();
        let error = dispatch::dispatch(cli, NO_DAEMON).unwrap_err();
        assert!(error.exit == Exit::Usage && error.cause.contains("project flags"), "{line}: {error}");
    }
}

#[test]
fn join_token_rejects_an_explicit_tenant_flag() {
    for line in ["token create --tenant acme", "--tenant acme token create --uses 2"] {
        let error = dispatch::dispatch(parse(line).unwrap(), NO_DAEMON).unwrap_err();
        assert!(error.exit == Exit::Usage && error.cause.contains("join tokens add hosts"), "{error}");
    }
    // Only the flag is rejected, since `SMARTNODE_TENANT` may be set for all commands.
    assert!(!parse("token create").unwrap().global.tenant_is_typed);
    assert!(parse("machine list --tenant acme").unwrap().global.tenant_is_typed);
}

#[test]
fn machine_flags_accept_human_readable_units() {
    let line = "machine create web --image http --cpu 0.5 --memory 256MiB --burst-memory 1GiB --publish 127.0.0.1:8080:80 \
                --env A=b=c --label tier=front --exclusive --restart on-failure --node n2 -- /bin/http --port 80";
    let Command::Machine(MachineCommand::Create(create)) = parse(line).unwrap().command else { panic!("create") };
    assert_eq!(create.command, ["/bin/http", "--port", "80"]);
    let flags = create.flags;
    assert_eq!((flags.cpu, flags.memory, flags.burst_memory), (Some(500), Some(256 << 20), Some(1 << 30)));
    assert_eq!(flags.publish[0][0].host_port, 8080);
    assert_eq!(flags.environment, [("A".to_owned(), "b=c".to_owned())]);
    assert!(flags.exclusive);
}

#[test]
fn invalid_argument_error_shows_the_expected_format() {
    for (line, expected) in [
        ("machine create web --image i --memory 1MB", "256MiB"),
        ("status --timeout 5", "30s"),
        ("token create --role king", "voter, worker, witness"),
        ("node balance --auto often", "disable automatic balancing"),
        ("node list --admin ftp://x", "unix:/PATH"),
        ("machine forward web 0", "LOCAL:PORT"),
        ("machine logs web --since yesterday", "10m"),
        ("machine move web --cancel --to n2", "cannot be used with"),
        ("machine stop web --idempotency-key=", "1 to 255"),
        ("machine stop web --idempotency-key ü", "1 to 255"),
    ] {
        let error = parse(line).unwrap_err();
        assert!(error.use_stderr() && error.to_string().contains(expected), "{line}: {error}");
    }
}

#[test]
fn dry_run_is_rejected_where_unsupported() {
    let check = |line: &str| dispatch::check_dry_run(&parse(line).unwrap().command);
    for line in [
        "init",
        "join n1 --token sn1-x",
        "start --detach",
        "backup x",
        "demo",
        "app dev",
        "machine exec web -- true",
        "machine console web",
        "machine cp a web:/b",
        "machine forward web 80",
    ] {
        assert_eq!(check(line).unwrap_err().exit, Exit::Usage, "{line}");
    }
    for line in ["leave", "stop", "node drain n1", "machine move web", "unit install", "status", "restore x"] {
        assert_eq!(check(line), Ok(()), "{line}");
    }
}

#[test]
fn idempotency_key_is_rejected_where_unsupported() {
    let supports_key = |line: &str| dispatch::supports_idempotency_key(&parse(line).unwrap().command);
    for line in [
        "node list",
        "machine logs web",
        "machine exec web -- true",
        "stop",
        "leave",
        "init",
        "network trace a b",
        "events",
    ] {
        assert!(!supports_key(line), "{line}");
        let cli = parse(&format!("--idempotency-key k {line}")).unwrap();
        assert_eq!(dispatch::dispatch(cli, NO_DAEMON).unwrap_err().exit, Exit::Usage, "{line}");
    }
    for line in [
        "token create",
        "tenant delete t",
        "node drain n1",
        "node balance --auto",
        "image delete i",
        "machine restart web",
    ] {
        assert!(supports_key(line), "{line}");
    }
}

#[test]
fn global_flags_are_accepted_in_any_position() {
    let cli = parse("node drain n1 --admin http://127.0.0.1:7421 -q --wait").unwrap();
    assert!(cli.global.quiet && cli.global.wait);
    assert!(matches!(cli.command, Command::Node(NodeCommand::Drain(_))));
}

#[test]
fn error_prints_cause_blank_line_and_hint() {
    let error = CliError::from(Failure::not_found("machine", "web"));
    assert_eq!(error.exit, Exit::NotFound);
    assert_eq!(error.render(false), "error: machine \"web\" not found\n\nhint: smartnode machine list\n");
    assert_eq!(error.render(true), "error: machine \"web\" not found\n");
    assert_eq!(CliError::from(Failure::invalid("name", "Web", "use a-z")).hint, None, "that is for programs");
}

#[test]
fn unit_install_and_uninstall_are_idempotent() {
    let directory = tempfile::tempdir().unwrap();
    let args = || super::systemd_unit::UnitArgs { unit_dir: directory.path().to_owned() };
    let global = |flags: &str| parse(&format!("version {flags}")).unwrap().global;
    let unit = directory.path().join("smartnode.service");
    super::systemd_unit::run(super::systemd_unit::UnitCommand::Install(args()), &global("--dry-run")).unwrap();
    assert!(!unit.exists());
    super::systemd_unit::run(super::systemd_unit::UnitCommand::Install(args()), &global("--data-dir /srv/n1")).unwrap();
    #[expect(clippy::disallowed_methods, reason = "a file of the test")]
    let text = std::fs::read_to_string(&unit).unwrap();
    assert!(text.contains("start --data-dir \"/srv/n1\"") && text.contains("/srv/n1/cluster"), "{text}");
    super::systemd_unit::run(super::systemd_unit::UnitCommand::Install(args()), &global("--data-dir /srv/n1")).unwrap();
    super::systemd_unit::run(super::systemd_unit::UnitCommand::Uninstall(args()), &global("")).unwrap();
    super::systemd_unit::run(super::systemd_unit::UnitCommand::Uninstall(args()), &global("")).unwrap();
    assert!(!unit.exists());
}
