//! Multi-node gossip tests over in-memory links with paused time, including malicious members.

use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use parking_lot::Mutex;

use super::statement::tests::{key, state};
use super::*;
use crate::ids::MachineId;
use crate::membership::{Member, MemberState};
use crate::model::Pressure;
use crate::rpc::CallError;
use crate::seams::real::{HostDirectory, HostUdp};
use crate::testing::FixedClock;

const WALL_MS: u64 = 1_700_000_000_000;

#[derive(Debug, Default)]
struct SeededEntropy(AtomicU64);
impl Entropy for SeededEntropy {
    fn fill(&self, out: &mut [u8]) {
        blake3::Hasher::new().update(&self.0.fetch_add(1, Ordering::Relaxed).to_le_bytes()).finalize_xof().fill(out);
    }
}

type Inbox = mpsc::Sender<(NodeId, Bytes)>;

/// Every node's inbox, and the size of the largest recent message.
#[derive(Debug, Default)]
struct Hub {
    inboxes: Mutex<BTreeMap<NodeId, Inbox>>,
    largest_message_bytes: Mutex<usize>,
    /// Senders and receivers between which messages are lost.
    cuts: Mutex<Vec<(NodeId, NodeId)>>,
}

#[derive(Debug)]
struct Link {
    from: NodeId,
    hub: Arc<Hub>,
}

#[async_trait]
impl MessageSender for Link {
    async fn send(&self, to: NodeId, bytes: Bytes) -> Result<(), CallError> {
        let inbox = self.hub.inboxes.lock().get(&to).cloned();
        let inbox = inbox.filter(|_| !self.hub.cuts.lock().contains(&(self.from, to)));
        let mut largest = self.hub.largest_message_bytes.lock();
        *largest = (*largest).max(bytes.len());
        let unreachable = || CallError::Unreachable { node: to, cause: "no such node".into() };
        inbox.ok_or_else(unreachable)?.try_send((self.from, bytes)).map_err(|_| unreachable())
    }
}

struct TestCluster {
    hub: Arc<Hub>,
    members: watch::Sender<Arc<Members>>,
    seams: Seams,
    _directory: tempfile::TempDir,
}

impl TestCluster {
    fn new(keys: &[u8]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let seams = Seams {
            clock: Arc::new(FixedClock(WALL_MS)),
            entropy: Arc::new(SeededEntropy::default()),
            disk: Arc::new(HostDirectory::open(directory.path()).unwrap()),
            udp: Arc::new(HostUdp),
        };
        let member =
            Member { address: ([10, 0, 0, 1], 1).into(), incarnation: 1, state: MemberState::Alive, since_ms: 0 };
        // The member list includes the node itself, which is harmless.
        let members: Members = keys.iter().map(|n| (key(*n).id(), member)).collect();
        TestCluster {
            hub: Arc::default(),
            members: watch::Sender::new(Arc::new(members)),
            seams,
            _directory: directory,
        }
    }

    fn connect(&self, n: u8) -> (Arc<Link>, mpsc::Receiver<(NodeId, Bytes)>) {
        let (inbox, incoming) = mpsc::channel(1_000);
        self.hub.inboxes.lock().insert(key(n).id(), inbox);
        (Arc::new(Link { from: key(n).id(), hub: self.hub.clone() }), incoming)
    }

    fn start(&self, n: u8, boot_offset: u64) -> Gossip {
        let (link, incoming) = self.connect(n);
        let config = GossipConfig { cluster: ClusterId([9; 16]), key: key(n), boot: WALL_MS + boot_offset };
        let gossip = Gossip::start(config, &self.seams, link, incoming, self.members.subscribe());
        gossip.publish(state(key(n).id(), 0));
        gossip
    }

    /// Starts a member that runs only chitchat, and publishes `text` as its state.
    async fn start_plain(&self, n: u8, text: &str) -> ChitchatHandle {
        let (link, incoming) = self.connect(n);
        let id = ChitchatId::new("", WALL_MS, Slot::of(key(n).id()).address());
        let shared =
            Shared::new((key(n).id(), WALL_MS), self.seams.clock.clone(), link, self.members.subscribe(), incoming);
        let config = ChitchatConfig {
            listen_addr: id.gossip_advertise_addr,
            chitchat_id: id,
            cluster_id: ClusterId([9; 16]).to_string(),
            gossip_interval: INTERVAL,
            seed_nodes: vec![Slot::of(key(1).id()).address().to_string()],
            failure_detector_config: FailureDetectorConfig::default(),
            marked_for_deletion_grace_period: NEVER,
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        spawn_chitchat(config, vec![(KEY.into(), text.into())], &Transport(Arc::new(shared))).await.unwrap()
    }
}

/// Waits, in virtual time, until `done`.
async fn wait_until(what: &str, done: impl Fn() -> bool) {
    for _ in 0..600 {
        if done() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("not within a minute: {what}");
}

fn has_state_of(gossip: &Gossip, n: u8) -> bool {
    gossip.states().contains_key(&key(n).id())
}

#[tokio::test(start_paused = true)]
async fn three_nodes_converge_and_receive_updates() {
    let fabric = TestCluster::new(&[1, 2, 3]);
    let nodes = [1, 2, 3].map(|n| fabric.start(n, 0));
    wait_until("all know all", || nodes.iter().all(|node| node.states().len() == 3)).await;
    let mut changed = nodes[2].changed();
    changed.mark_unchanged();
    let mut update = state(key(1).id(), 0);
    update.load_millis = 777;
    nodes[0].publish(update);
    changed.changed().await.unwrap();
    wait_until("the update arrives", || nodes[2].states()[&key(1).id()].load_millis == 777).await;
    let sequence = nodes[2].states()[&key(1).id()].sequence;
    assert_eq!(sequence, nodes[0].states()[&key(1).id()].sequence);
    assert_eq!(nodes.iter().map(|node| node.counters().states_refused).sum::<u64>(), 0);
}

#[tokio::test(start_paused = true)]
async fn unready_machines_are_reported_until_ready() {
    let fabric = TestCluster::new(&[1, 2]);
    let nodes = [1, 2].map(|n| fabric.start(n, 0));
    let machine = MachineId([7; 16]);
    let is_unready = || nodes[1].supplements().is_unready(key(1).id(), machine);
    let unready = || Supplement { unready: [machine].into(), ..Supplement::default() };
    nodes[0].publish_supplement(unready());
    wait_until("it is not ready", is_unready).await;
    nodes[0].publish_supplement(Supplement::default());
    wait_until("it is ready", || !is_unready()).await;
    nodes[0].publish_supplement(unready());
    wait_until("it is not ready again", is_unready).await;
    let restarted = fabric.start(1, 1_000);
    wait_until("a restart clears the report", || !is_unready()).await;
    assert_eq!(restarted.counters().states_refused + nodes[1].counters().states_refused, 0);
}

#[tokio::test(start_paused = true)]
async fn host_pressure_reaches_other_nodes() {
    let fabric = TestCluster::new(&[1, 2]);
    let nodes = [1, 2].map(|n| fabric.start(n, 0));
    let pressure = Some(Pressure { cpu_percent: 3, memory_percent: 20, io_percent: 100 });
    nodes[0].publish_supplement(Supplement { pressure, ..Supplement::default() });
    let pressure_at = |by: &Gossip| by.supplements().pressure(key(1).id());
    wait_until("both know it", || nodes.iter().all(|node| pressure_at(node) == pressure)).await;
    assert_eq!(nodes[1].supplements().pressure(key(2).id()), None, "no pressure was reported");
}

/// Starts nodes 1 to `count`, and waits until they are idle.
async fn idle_cluster(count: u8) -> (TestCluster, Vec<Gossip>) {
    let all: Vec<u8> = (1..=count).collect();
    let fabric = TestCluster::new(&all);
    let nodes: Vec<Gossip> = all.iter().map(|n| fabric.start(*n, 0)).collect();
    wait_until("all know all", || nodes.iter().all(|node| node.states().len() == all.len())).await;
    tokio::time::sleep(5 * INTERVAL + INTERVAL / 4).await;
    (fabric, nodes)
}

/// The bytes that the average node sends during the next `intervals`.
async fn bytes_per_node(nodes: &[Gossip], intervals: u32) -> u64 {
    let sent = || nodes.iter().map(|node| node.counters().bytes_out).sum::<u64>();
    let before = sent();
    tokio::time::sleep(intervals * INTERVAL).await;
    (sent() - before) / nodes.len() as u64
}

fn publish_load(nodes: &[Gossip], n: u8, load_millis: u32) {
    nodes[usize::from(n) - 1].publish(NodeState { load_millis, ..state(key(n).id(), 0) });
}

fn all_have_load(nodes: &[Gossip], n: u8, load_millis: u32) -> bool {
    let id = key(n).id();
    nodes.iter().all(|node| node.states()[&id].load_millis == load_millis)
}

#[tokio::test(start_paused = true)]
async fn cost_of_idling_and_of_a_change_is_independent_of_cluster_size() {
    for count in [5, 50] {
        let (_fabric, nodes) = idle_cluster(count).await;
        assert_eq!(bytes_per_node(&nodes, 10).await, 45, "five checksums among {count} nodes");
        publish_load(&nodes, 1, 777);
        let bytes = bytes_per_node(&nodes, 1).await;
        assert!(all_have_load(&nodes, 1, 777) && bytes < 700, "{bytes} bytes among {count} nodes");
    }
}

#[tokio::test(start_paused = true)]
async fn change_after_a_pause_is_sent_as_a_patch_and_a_missing_base_starts_a_round() {
    let (fabric, nodes) = idle_cluster(2).await;
    tokio::time::sleep(10 * INTERVAL).await;
    let before = nodes[0].counters().bytes_out;
    publish_load(&nodes, 1, 777);
    tokio::time::sleep(INTERVAL / 20).await;
    let bytes = nodes[0].counters().bytes_out - before;
    assert!(all_have_load(&nodes, 1, 777) && bytes < 250, "{bytes} bytes");

    fabric.hub.cuts.lock().extend([(key(1).id(), key(2).id()), (key(2).id(), key(1).id())]);
    publish_load(&nodes, 1, 778);
    tokio::time::sleep(10 * INTERVAL).await;
    fabric.hub.cuts.lock().clear();
    publish_load(&nodes, 1, 779);
    tokio::time::sleep(INTERVAL / 20).await;
    assert!(all_have_load(&nodes, 1, 779));
}

#[tokio::test(start_paused = true)]
async fn change_spreads_within_seconds_if_its_node_reaches_only_one_peer() {
    let (fabric, nodes) = idle_cluster(20).await;
    fabric.hub.cuts.lock().extend((3..=20).map(|n| (key(1).id(), key(n).id())));
    publish_load(&nodes, 1, 777);
    tokio::time::sleep(8 * INTERVAL).await;
    assert!(all_have_load(&nodes, 1, 777));
}

#[tokio::test(start_paused = true)]
async fn burst_of_changes_falls_back_to_rounds() {
    let (_fabric, nodes) = idle_cluster(20).await;
    for load_millis in 770..=777 {
        (2..=20).for_each(|n| publish_load(&nodes, n, load_millis));
        tokio::time::sleep(INTERVAL / 20).await;
    }
    let before = nodes[0].counters().messages_out;
    publish_load(&nodes, 1, 777);
    tokio::time::sleep(INTERVAL / 20).await;
    assert!(nodes[0].counters().messages_out - before < 19);
    tokio::time::sleep(8 * INTERVAL).await;
    assert!((1..=20).all(|n| all_have_load(&nodes, n, 777)));
}

#[tokio::test(start_paused = true)]
async fn gossip_continues_after_a_dead_node_is_compacted_away() {
    let (fabric, nodes) = idle_cluster(3).await;
    let alive = fabric.members.borrow().clone();
    fabric
        .members
        .send_modify(|members| Arc::make_mut(members).get_mut(&key(3).id()).unwrap().state = MemberState::Down);
    tokio::time::sleep(70 * INTERVAL).await;
    assert_eq!(bytes_per_node(&nodes[..2], 10).await, 45, "compaction leaves no disagreement");
    // A lost update forces a round between the new instances.
    fabric.hub.cuts.lock().push((key(1).id(), key(2).id()));
    publish_load(&nodes, 1, 777);
    tokio::time::sleep(INTERVAL / 20).await;
    fabric.hub.cuts.lock().clear();
    wait_until("a round repairs the loss", || all_have_load(&nodes[..2], 1, 777)).await;
    assert!(has_state_of(&nodes[0], 3) && nodes[0].counters().restarts == 0);
    fabric.members.send_replace(alive);
    publish_load(&nodes, 3, 5);
    wait_until("the node is back", || all_have_load(&nodes, 3, 5)).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_states_are_rejected_without_blocking_others() {
    let forged = statement::sign_and_encode(&key(2), &state(key(2).id(), u64::MAX)).unwrap();
    let huge = "00".repeat(20_000);
    for text in [forged.as_str(), huge.as_str(), "nonsense", ""] {
        let fabric = TestCluster::new(&[1, 2, 3]);
        let malicious = fabric.start_plain(3, text).await;
        let nodes = [1, 2].map(|n| fabric.start(n, 0));
        wait_until("the lie is refused", || nodes.iter().all(|node| node.counters().states_refused > 0)).await;
        wait_until("the honest know each other", || has_state_of(&nodes[0], 2) && has_state_of(&nodes[1], 1)).await;
        assert!(nodes.iter().all(|node| !has_state_of(node, 3)));
        assert_ne!(nodes[0].states()[&key(2).id()].sequence, u64::MAX);
        let refused = nodes[0].counters().states_refused;
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(nodes[0].counters().states_refused, refused, "a lie is looked at once");
        drop(malicious);
    }
}

#[tokio::test(start_paused = true)]
async fn garbage_and_non_members_are_ignored() {
    let fabric = TestCluster::new(&[1, 2]);
    let nodes = [1, 2].map(|n| fabric.start(n, 0));
    let inbox = fabric.hub.inboxes.lock()[&key(1).id()].clone();
    for bytes in [b"".as_slice(), b"garbage", &[0xff; 200_000]] {
        inbox.send((key(2).id(), Bytes::copy_from_slice(bytes))).await.unwrap();
        inbox.send((key(5).id(), Bytes::copy_from_slice(bytes))).await.unwrap();
    }
    wait_until("all is refused", || nodes[0].counters().messages_refused == 6).await;
    wait_until("both converge", || nodes.iter().all(|node| node.states().len() == 2)).await;
    assert_eq!(nodes[0].counters().restarts, 0);
}

/// chitchat 0.11.1 slices the first byte off a key, which panics if the key starts with a multi-byte character.
#[tokio::test(start_paused = true)]
async fn chitchat_is_restarted_after_a_crash() {
    let fabric = TestCluster::new(&[1, 2, 3]);
    let nodes = [1, 2].map(|n| fabric.start(n, 0));
    wait_until("both converge", || nodes.iter().all(|node| node.states().len() == 2)).await;
    let chitchat_id = {
        let mut chitchat_id = vec![0, 0];
        chitchat_id.extend(WALL_MS.to_le_bytes());
        chitchat_id.push(6);
        chitchat_id.extend(&key(3).id().0[..16]);
        chitchat_id.extend([key(3).id().0[17], key(3).id().0[16]]);
        chitchat_id
    };
    let head = |kind| [45_139u16.to_le_bytes().as_slice(), &[0, kind]].concat();
    let cluster = ClusterId([9; 16]).to_string();
    let length = (cluster.len() as u16).to_le_bytes();
    let syn = [head(0).as_slice(), &[1, 0], &chitchat_id, &[1; 24], &length, cluster.as_bytes()].concat();
    let key_value = [&[1, 2, 0][..], "é".as_bytes(), &[0, 0], &[2, 0, 0, 0, 0, 0, 0, 2], &[0]].concat();
    // The 16 zero bytes are the last garbage-collected version and the version that the delta starts from.
    let block = [&[0][..], &chitchat_id, &[0; 16], &key_value].concat();
    let ack = [head(2).as_slice(), &[2], &(block.len() as u16).to_le_bytes(), &block, &[0]].concat();
    let inbox = fabric.hub.inboxes.lock()[&key(1).id()].clone();
    for message in [syn, ack] {
        inbox.send((key(3).id(), message.into())).await.unwrap();
    }
    wait_until("chitchat was replaced", || nodes[0].counters().restarts == 1).await;
    let mut update = state(key(1).id(), 0);
    update.load_millis = 5;
    nodes[0].publish(update);
    wait_until("updates still propagate", || nodes[1].states()[&key(1).id()].load_millis == 5).await;
    inbox.send((key(3).id(), Bytes::from_static(b"x"))).await.unwrap();
    wait_until("the sender is banned", || nodes[0].counters().messages_refused > 0).await;
}

#[tokio::test(start_paused = true)]
async fn old_generations_do_not_grow_messages() {
    let fabric = TestCluster::new(&[1, 2, 3]);
    let nodes = [1, 2].map(|n| fabric.start(n, 0));
    wait_until("both converge", || nodes.iter().all(|node| node.states().len() == 2)).await;
    for restart in 1..=20 {
        let gossip = fabric.start(3, restart * 1_000);
        wait_until("the new incarnation is received", || {
            let first = (WALL_MS + restart * 1_000) * SEQUENCES_PER_BOOT;
            nodes.iter().all(|node| node.states().get(&key(3).id()).is_some_and(|state| state.sequence > first))
        })
        .await;
        drop(gossip);
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    // A wrong checksum makes its receiver start a round.
    let inbox = fabric.hub.inboxes.lock()[&key(2).id()].clone();
    for second in 0..12 {
        if second == 2 {
            *fabric.hub.largest_message_bytes.lock() = 0;
        }
        inbox.send((key(1).id(), notice::encode_checksum(0).into())).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let largest = *fabric.hub.largest_message_bytes.lock();
    assert!((100..400).contains(&largest), "three nodes need no {largest} bytes");
}

#[tokio::test(start_paused = true)]
async fn removed_nodes_are_evicted_and_ignored() {
    let fabric = TestCluster::new(&[1, 2, 3]);
    let nodes = [1, 2, 3].map(|n| fabric.start(n, 0));
    wait_until("all know all", || nodes.iter().all(|node| node.states().len() == 3)).await;
    let mut remaining = (**fabric.members.borrow()).clone();
    remaining.remove(&key(3).id());
    fabric.members.send_replace(Arc::new(remaining));
    wait_until("the removed is forgotten", || nodes[..2].iter().all(|node| !has_state_of(node, 3))).await;
    wait_until("its messages are rejected", || nodes[0].counters().messages_refused > 0).await;
}

#[tokio::test(start_paused = true)]
async fn node_restored_from_backup_resumes_publishing() {
    let fabric = TestCluster::new(&[1, 2]);
    let other = fabric.start(2, 0);
    let original = fabric.start(1, 50_000);
    wait_until("they converge", || has_state_of(&other, 1)).await;
    drop(original);
    let restored = fabric.start(1, 0);
    let mut update = state(key(1).id(), 0);
    update.load_millis = 9;
    restored.publish(update);
    wait_until("the earlier boot stamp catches up", || other.states()[&key(1).id()].load_millis == 9).await;
}

#[tokio::test(start_paused = true)]
async fn quiet_nodes_gossip_rarely_but_exchange_readiness_promptly() {
    let fabric = TestCluster::new(&[1, 2, 3, 4]);
    let nodes = [1, 2, 3, 4].map(|n| fabric.start(n, 0));
    wait_until("all know all", || nodes.iter().all(|node| node.states().len() == 4)).await;
    let quiet = [3, 4].map(|n| crate::membership::QuietNode { node: key(n).id(), anchors: vec![key(1).id()] });
    (1..).zip(&nodes).for_each(|(n, node)| node.set_quiet_nodes(QuietNodes::new(key(n).id(), quiet.to_vec())));
    let before = nodes[3].counters().messages_out;
    tokio::time::sleep(100 * INTERVAL).await;
    let sent = nodes[3].counters().messages_out - before;
    assert!((10..30).contains(&sent), "{sent} messages");

    for machine in [1, 2, 3].map(|n| MachineId([n; 16])) {
        nodes[2].publish_supplement(Supplement { unready: [machine].into(), ..Supplement::default() });
        tokio::time::sleep(3 * INTERVAL).await;
        assert!(nodes.iter().all(|node| node.supplements().is_unready(key(3).id(), machine)));
    }
    nodes[1].publish(NodeState { load_millis: 777, ..state(key(2).id(), 0) });
    wait_until("usage arrives", || nodes[3].states()[&key(2).id()].load_millis == 777).await;
}
