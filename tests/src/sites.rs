//! Two sites with a slow WAN link between them. Each is a cluster of its own, on the hosts of one [`Cluster`].

use std::ops::{Deref, DerefMut, Range};

use serde_json::Value;

use crate::slow_link::{Conditions, SlowLink};
use crate::tenants::words;
use crate::{Cluster, CommandOutput, poll};

/// The first host of the site `fra`, and usually its only one.
pub const FRA: usize = 0;
/// The voter of the site `ams`. Any later host is a worker of that site, except in [`TwoSites::with_voters_at_fra`].
pub const AMS: usize = 1;
/// The sites' names, by host index.
pub const SITE_NAMES: [&str; 2] = ["fra", "ams"];
pub const WAN: Conditions = Conditions::wan(80, 0.1);

/// The other site's voter.
pub fn other_site(at: usize) -> usize {
    FRA + AMS - at
}

pub struct TwoSites {
    /// Separates `ams` from `fra` and from clients on the switch.
    pub wan: SlowLink,
    cluster: Cluster,
}

impl Deref for TwoSites {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for TwoSites {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

impl TwoSites {
    /// Starts both sites, with ingress, on hosts that run no daemon yet. Does not link them.
    pub fn start(cluster: Cluster) -> Self {
        let count = cluster.lab.hosts().len();
        let mut sites = TwoSites::init(cluster, AMS..count);
        for at in AMS + 1..count {
            let created = sites.run(AMS, "token create --role worker -o json").ok().json();
            let (peer, token) = (format!("{}:7420", sites.lab.host(AMS).address), created["token"].as_str());
            sites.lab.start_daemon(at, &["join", &peer, "--token", token.expect("a token")]).expect("a daemon");
        }
        sites.wait_alive(AMS, count - AMS);
        sites
    }

    /// Like [`TwoSites::start`], but the hosts after [`AMS`] become voters of `fra`, each with ingress.
    pub fn with_voters_at_fra(cluster: Cluster) -> Self {
        let count = cluster.lab.hosts().len();
        let mut sites = TwoSites::init(cluster, AMS..AMS + 1);
        let (peer, token) = (format!("{}:7420", sites.lab.host(FRA).address), sites.create_token(count as u32 - 2));
        for at in AMS + 1..count {
            sites.lab.start_daemon(at, &["join", &peer, "--token", &token, "--ingress"]).expect("a daemon");
        }
        sites.wait_alive(FRA, count - 1);
        sites.wait_tolerance(FRA);
        sites
    }

    /// Starts the first node of each site.
    fn init(mut cluster: Cluster, ams_hosts: Range<usize>) -> Self {
        let wan = SlowLink::insert_before(&cluster, ams_hosts, WAN);
        for at in [FRA, AMS] {
            cluster.lab.start_daemon(at, &["init", "--ingress"]).expect("a daemon");
        }
        [FRA, AMS].into_iter().for_each(|at| cluster.wait_ready(at));
        TwoSites { wan, cluster }
    }

    /// Starts and links both sites.
    pub fn linked(hosts: usize, tag: &str) -> Self {
        let sites = TwoSites::start(Cluster::with_hosts(hosts, tag));
        sites.link();
        sites
    }

    /// Lets each site use the other's default tenant, including volumes and ports. Returns the used token.
    pub fn link(&self) -> String {
        for at in [FRA, AMS] {
            self.run(at, "tenant update default --ports 5000-8999").ok();
        }
        let token = self.run(AMS, "site invite fra --tenant default --allow volumes").ok().stdout.trim().to_owned();
        self.run(FRA, &format!("site link ams --token {token} --mutual")).ok();
        self.wait_link("connected");
        token
    }

    /// Runs a CLI command on a host. `line` is split at whitespace.
    pub fn run(&self, at: usize, line: &str) -> CommandOutput {
        self.cli(at, &words(line))
    }

    /// Waits until the value at a JSON `pointer` in the API resource `path` is `expected`.
    pub fn wait_field(&self, at: usize, path: &str, pointer: &str, expected: impl Into<Value>) {
        let expected = expected.into();
        let check = || (*self.get(at, path)?.pointer(pointer)? == expected).then_some(());
        poll::until_or(check, || format!("n{}: {pointer} is {expected} in {path}: {:?}", at + 1, self.get(at, path)));
    }

    /// Waits until both sites report this state for the link.
    pub fn wait_link(&self, state: &str) {
        for at in [FRA, AMS] {
            self.wait_field(at, &format!("/v1/sites/{}", SITE_NAMES[other_site(at)]), "/state", state);
        }
    }

    /// Moves a machine from the site of host `from` to the other one.
    pub fn move_machine(&self, from: usize, name: &str) -> CommandOutput {
        self.run(from, &format!("machine move {name} --site {} --wait", SITE_NAMES[other_site(from)]))
    }
}
