//! The soak test's steps for the registry, builds and git sources. In a seed, their refusal would not be a failure.

use smartnode_tests::project::root;
use smartnode_tests::smartnode;
use smartnode_tests::soak::{Soak, parse_list};

#[test]
#[ignore = "needs root, namespaces and buildah"]
fn delivery_steps_succeed_and_leave_nothing_behind() {
    let list = "fra -: tenant create acme --allow-egress @monitor
        fra acme: image from-host base /usr/bin/perl /bin/cat
        fra acme: image registry enable registry.test => shows registry.test in image registry status -o json
        fra acme: image export base 100.tar
        fra acme: push 100 => shows digest in image inspect @pushed/100 -o json
        fra -: image registry disable => hides registry.test in image registry status -o json
        fra acme: tenant update acme --allow-builds
        fra acme: image create-builder --timeout 2m
        fra acme: image build -t a --disk 256MiB --build-arg WORD=w7 --timeout 2m context => shows w7 in image inspect a -o json
        fra acme: commit v1
        fra acme: up --git @git --interval 1d --stable-for 1s --timeout 2m => shows v1 in service inspect site-web -o json
        fra acme: git unfollow site => hides site in git list -o name
        fra acme: up --git @git -p site --interval 1d --stable-for 1s --timeout 2m
        fra acme: commit v2
        fra acme: git poll site --wait --timeout 2m => shows v2 in service inspect site-web -o json
        fra -: check
        fra -: clean-up";
    let soak = Soak { binary: smartnode(), rounds: 0, nodes: None, topics: Vec::new(), is_chaos: false };
    let report = soak.replay(&parse_list(list).unwrap(), &root().join("target/soak/delivery"));
    assert!(report.failures.is_empty() && report.steps.iter().all(|(_, code)| *code == Some(0)), "{report:?}");
}
