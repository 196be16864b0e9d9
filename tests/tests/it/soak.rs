//! One short seed of the soak test, its coverage of the CLI, and command lists that once failed.
#![expect(clippy::disallowed_methods, reason = "reads the command reference and the transcript")]

use std::fs;

use smartnode_tests::project::root;
use smartnode_tests::smartnode;
use smartnode_tests::soak::{Soak, coverage_errors, parse_list};

/// Reads the commands from the reference, which another test compares with the parser.
#[test]
fn every_command_is_drawn_or_exempt() {
    let reference = fs::read_to_string(root().join("docs/reference/commands.md")).unwrap();
    let usages = reference.lines().filter_map(|line| line.strip_prefix("`Usage: smartnode "));
    let is_name = |word: &&str| word.starts_with(char::is_lowercase);
    let name = |usage: &str| usage.split([' ', '`']).take_while(is_name).collect::<Vec<_>>().join(" ");
    let commands: Vec<String> = usages.map(name).collect();
    assert!(commands.len() > 150, "{commands:?}");
    assert_eq!(coverage_errors(&commands), Vec::<String>::new());
}

#[test]
#[ignore = "needs root and namespaces"]
fn short_seed_is_clean() {
    let directory = root().join("target/soak/short");
    // Without the topic `faults`, which has long waits. `nodes` includes crashes.
    let topics = ["nodes", "machines", "volumes", "backups", "sites"].map(str::to_owned).into();
    let report =
        Soak { binary: smartnode(), rounds: 10, nodes: Some(2), topics, is_chaos: false }.run_seed(1, &directory);
    let transcript = fs::read_to_string(directory.join("transcript.txt")).unwrap();
    assert!(report.failures.is_empty() && report.writes > 0, "{transcript}");
}

/// Has the faults that `commands.txt` does not draw.
#[test]
#[ignore = "needs root and namespaces"]
fn chaos_run_with_overlapping_faults_is_clean() {
    let setup = fs::read_to_string(root().join("tests/soak/chaos.txt")).unwrap();
    let faults = "fra -: fault flapping n1
        fra -: fault slow-disk n2
        n3 acme: machine move copied --to n3
        fra -: wait 5
        fra -: heal n1
        fra -: fault clock-jump n3
        fra -: wait 5
        fra -: heal
        fra -: fault upgrade n1
        fra -: wait 3
        fra -: heal n1
        fra -: fault kernel-panic n3
        fra -: wait 12
        fra -: check";
    let directory = root().join("target/soak/chaos");
    let soak = Soak { binary: smartnode(), rounds: 0, nodes: None, topics: Vec::new(), is_chaos: true };
    let report = soak.replay(&parse_list(&(setup + faults)).unwrap(), &directory);
    let transcript = fs::read_to_string(directory.join("transcript.txt")).unwrap();
    assert!(report.failures.is_empty() && report.writes > 0, "{transcript}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn imports_of_an_app_show_in_its_exports() {
    let list = "fra -: tenant create acme --ports 8000-8999
        fra acme: app secrets set sql KEY --new < short.txt => shows KEY in app secrets list sql
        fra acme: app deploy app --name sql --engine quickjs --db --timeout 5m => has app/sql
        fra acme: app db import sql --file first.sql => shows first in app db export sql
        fra acme: app db import sql --file second.sql => shows second in app db export sql
        fra acme: app kv import sql --file first.json => shows first in app kv export sql; shows first in app kv get sql imported";
    let soak = Soak { binary: smartnode(), rounds: 0, nodes: None, topics: Vec::new(), is_chaos: false };
    let report = soak.replay(&parse_list(list).unwrap(), &root().join("target/soak/imports"));
    assert!(report.failures.is_empty() && report.steps.iter().all(|(_, code)| *code == Some(0)), "{report:?}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn vpn_gateway_restarts_after_its_demotion() {
    let list = "fra -: join n3 voter
        fra default: network create lan
        fra -: status => shows n3 in status -o json
        fra default: vpn create laptop --network lan --gateway n3
        fra -: node demote n3 --wait --timeout 2m => has node/n3:role=worker";
    let soak = Soak { binary: smartnode(), rounds: 0, nodes: None, topics: Vec::new(), is_chaos: false };
    let report = soak.replay(&parse_list(list).unwrap(), &root().join("target/soak/vpn"));
    assert!(report.failures.is_empty() && report.steps.iter().all(|(_, code)| *code == Some(0)), "{report:?}");
}

#[test]
#[ignore = "needs root and namespaces"]
fn loss_of_a_node_is_no_worse_than_predicted() {
    let list = "fra -: join n3 voter
        fra -: join n4 voter
        fra -: tenant create acme --allow-egress @monitor
        fra acme: image from-host base /usr/bin/perl /bin/cat
        fra acme: volume create a --size 16MiB --every 2s => has volume/a
        fra acme: machine create a --image base --node n4 -v a:/v/a --wait @writer
        fra acme: machine update a --node none
        fra acme: protect set machine/a --copies 1 => may volume/*:copies_wanted
        fra acme: protect status a --check --wait --timeout 2m
        fra -: lose n4
        fra -: heal
        ams -: tenant create acme --allow-egress @monitor
        ams -: site invite fra --tenant acme --allow volumes
        fra -: site link ams --token - --mutual < site.token
        fra acme: standby create a --site ams --every 2s --wait --timeout 2m => has standby/a
        fra -: lose site";
    let soak = Soak { binary: smartnode(), rounds: 0, nodes: None, topics: Vec::new(), is_chaos: false };
    let report = soak.replay(&parse_list(list).unwrap(), &root().join("target/soak/prediction"));
    assert!(report.failures.is_empty() && report.steps.iter().all(|(_, code)| *code == Some(0)), "{report:?}");
}

/// With release 0.6, the oracles report a destroyed disk, a machine without its files, and exposed content.
#[test]
#[ignore = "needs root and namespaces"]
fn defaults_keep_disks_and_expose_no_protected_app() {
    let list = fs::read_to_string(root().join("tests/soak/defaults.txt")).unwrap();
    let soak = Soak { binary: smartnode(), rounds: 0, nodes: None, topics: Vec::new(), is_chaos: false };
    let report = soak.replay(&parse_list(&list).unwrap(), &root().join("target/soak/defaults"));
    assert!(report.failures.is_empty(), "{:?}", report.failures);
    for (step, code) in &report.steps {
        assert_eq!(*code, Some(0), "{step}");
    }
}
