//! The nodes, their connections, their daemons and the ledger.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use fabric::model::{CopyChange, CopySet, CopyState};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use smartnode_sync_volumes::{
    BLOCK_BYTES, Change, Frame, LinkId, Primary, Proposal, Receiver, Reply, Report, Request, Store, StoreError,
    next_proposal,
};

use super::history::History;
use super::node::{INITIAL_BLOCKS, Node, VOLUMES, fill, node_id, node_index};
use crate::random::stream;

pub(super) const NODES: usize = 3;

pub(super) type Coverage = BTreeSet<&'static str>;

#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub sets: Vec<CopySet>,
    /// Counts the promotions.
    pub tenure: usize,
}

#[derive(Debug)]
pub(super) struct Connection {
    pub from: usize,
    pub to: usize,
    volume: usize,
    /// `None` once the primary has closed it. The requests on their way may still arrive.
    pub link: Option<LinkId>,
    pub receiver: Option<Receiver>,
    requests: VecDeque<Frame>,
    replies: VecDeque<Frame>,
    /// Delivers nothing for now.
    pub is_stuck: bool,
}

#[derive(Debug)]
pub(super) struct World {
    pub rng: StdRng,
    pub nodes: Vec<Node>,
    pub ledger: Vec<Entry>,
    /// Proposals on their way to the ledger, each with the entry that it is based on.
    proposals: Vec<(usize, Proposal)>,
    /// Retries of these may arrive at any later time.
    delivered: Vec<(usize, Proposal)>,
    pub connections: Vec<Connection>,
    pub histories: Vec<History>,
    pub has_rot: bool,
    /// Whether a promotion was forced since the last start of a machine.
    pub was_forced: bool,
    /// The blocks with data that copies have received.
    pub sent_blocks: u64,
    pub coverage: Coverage,
}

impl World {
    /// Node 0 is the primary. Unless blocks may rot, its images already have content, without checksums.
    pub(super) fn new(seed: u64, copies: usize, is_strict: bool, has_rot: bool) -> Self {
        let (mut rng, mut nodes) =
            (stream(seed, "sync-volumes", &[]), Vec::from_iter((0..NODES).map(|_| Node::default())));
        nodes[0].start_process();
        for volume in 0..VOLUMES {
            let image = nodes[0].open_file(volume, Store::IMAGE).unwrap();
            image.resize(INITIAL_BLOCKS * BLOCK_BYTES).unwrap();
            image.write_from(&fill(if has_rot { 0 } else { rng.random() }), BLOCK_BYTES).unwrap();
        }
        nodes.iter_mut().for_each(|node| node.start(rng.random()).unwrap());
        let add = |set: CopySet, node| set.changed(set.version, node_id(node), CopyChange::Add).unwrap();
        let sets =
            nodes[0].stores.iter().map(|it| (1..=copies).fold(CopySet::new(node_id(0), it.id(), is_strict), add));
        let ledger = vec![Entry { sets: sets.collect(), tenure: 0 }];
        let histories = vec![History::new(&nodes[0].content().unwrap())];
        let (proposals, delivered, connections, was_forced, sent_blocks, coverage) = Default::default();
        World {
            rng,
            nodes,
            ledger,
            proposals,
            delivered,
            connections,
            histories,
            has_rot,
            was_forced,
            sent_blocks,
            coverage,
        }
    }

    pub(super) fn latest(&self) -> &Entry {
        self.ledger.last().expect("the ledger is never empty")
    }

    /// Runs one random step of a node, or of the network or the ledger.
    pub(super) fn step(&mut self, is_busy: bool) {
        let primary = node_index(self.latest().sets[0].primary);
        let at = if self.rng.random_bool(0.6) { primary } else { self.rng.random_range(0..NODES) };
        let volume = self.rng.random_range(0..VOLUMES);
        let store = self.nodes[at].stores.get(volume).cloned();
        let mut result = Ok(());
        match self.rng.random_range(0..100) {
            0..12 if is_busy => self.start_change(at),
            12..18 if is_busy => self.start_flush(at, volume),
            18..21 => result = self.read(at),
            21..27 => result = store.map_or(Ok(()), |store| store.sync()),
            27..28 => result = store.map_or(Ok(()), |store| store.checkpoint()),
            28..29 => self.nodes[at].primaries.iter_mut().for_each(|primary| primary.tick(Duration::from_secs(1))),
            29..32 => result = self.start_machine(at),
            32..36 => self.learn(at),
            36..42 => result = self.configure(at, volume),
            42..47 => self.connect(at, volume),
            47..50 => self.propose(at),
            50..53 => self.commit_proposal(),
            _ => self.run_connection(),
        }
        let result = result.and_then(|()| self.run_requests(at));
        self.handle(at, result);
    }

    /// Crashes a node whose disk has stopped or failed. Other errors are faults of the engine.
    pub(super) fn handle(&mut self, at: usize, result: Result<(), StoreError>) {
        let has_failed = self.nodes[at].stores.iter().any(|store| store.has_failed());
        match result {
            _ if self.nodes[at].disk.is_stopped() && !self.nodes[at].stores.is_empty() => self.crash(at),
            Err(StoreError::Io(_) | StoreError::Failed) => self.fail(at),
            _ if has_failed => self.fail(at),
            Ok(()) | Err(StoreError::Superseded | StoreError::Replaced) => {}
            Err(error) => panic!("I55: node {at} failed: {error}"),
        }
    }

    pub(super) fn close_connections(&mut self, at: usize, is_affected: impl Fn(&Connection) -> bool) {
        for connection in self.connections.iter_mut().filter(|it| it.from == at && is_affected(it)) {
            if let Some((link, primary)) =
                connection.link.take().zip(self.nodes[at].primaries.get_mut(connection.volume))
            {
                primary.disconnect(link);
            }
        }
    }

    pub(super) fn stop_primary(&mut self, at: usize) {
        self.close_connections(at, |_| true);
        (self.nodes[at].primaries, self.nodes[at].machine) = (Vec::new(), None);
    }

    /// The daemon sees some more of the ledger.
    fn learn(&mut self, at: usize) {
        let (old, new) = (self.nodes[at].view, self.rng.random_range(self.nodes[at].view..self.ledger.len()));
        self.nodes[at].view = new;
        if self.ledger[new].tenure > self.nodes[at].tenure {
            self.stop_primary(at);
        }
        let is_awaited = |entry: &Entry, to: usize| entry.sets[0].copies.get(&node_id(to))?.awaited_store();
        let is_dropped =
            |to: usize| is_awaited(&self.ledger[old], to).is_some() && is_awaited(&self.ledger[new], to).is_none();
        let dropped: Vec<usize> = (0..NODES).filter(|to| is_dropped(*to)).collect();
        self.close_connections(at, |connection| dropped.contains(&connection.to));
    }

    /// Starts the block servers, or passes the daemon's view to one of them.
    fn configure(&mut self, at: usize, volume: usize) -> Result<(), StoreError> {
        let node = &mut self.nodes[at];
        let Entry { sets, tenure } = &self.ledger[node.view];
        if sets[0].primary != node_id(at) || *tenure < node.tenure {
            return Ok(());
        }
        if let Some(primary) = node.primaries.get_mut(volume) {
            return primary.configure(&sets[volume]);
        }
        let primaries = node.stores.iter().zip(sets).map(|(store, set)| Primary::new(store.clone(), set));
        (node.primaries, node.tenure) = (primaries.collect::<Result<_, _>>()?, *tenure);
        Ok(())
    }

    /// The reports of all block servers, if they follow the daemon's view.
    fn reports(&self, at: usize) -> Option<Vec<Report>> {
        let reports: Vec<Report> = self.nodes[at].primaries.iter().map(Primary::report).collect();
        let versions = self.ledger[self.nodes[at].view].sets.iter().map(|set| set.version);
        versions.eq(reports.iter().map(|report| report.version)).then_some(reports)
    }

    fn connect(&mut self, from: usize, volume: usize) {
        let to = (from + self.rng.random_range(1..NODES)) % NODES;
        let is_open = |it: &Connection| (it.from, it.to, it.volume) == (from, to, volume) && it.link.is_some();
        if self.reports(from).is_some()
            && !self.connections.iter().any(is_open)
            && let link @ Some(_) = self.nodes[from].primaries[volume].connect(node_id(to))
        {
            let (receiver, requests, replies, is_stuck) = Default::default();
            self.connections.push(Connection { from, to, volume, link, receiver, requests, replies, is_stuck });
        }
    }

    fn propose(&mut self, at: usize) {
        let (view, Some(reports)) = (self.nodes[at].view, self.reports(at)) else { return };
        let proposal = next_proposal(&self.ledger[view].sets.iter().zip(&reports).collect::<Vec<_>>());
        self.proposals.extend(proposal.map(|it| (view, it)).filter(|it| !self.proposals.contains(it)));
    }

    fn commit_proposal(&mut self) {
        if !self.proposals.is_empty() {
            self.delivered.push(self.proposals.remove(self.rng.random_range(0..self.proposals.len())));
        }
        let latest = self.delivered.last().filter(|(view, _)| view + 1 == self.ledger.len());
        let Some((view, Proposal { node, changes })) = latest.or(self.delivered.choose(&mut self.rng)).cloned() else {
            return;
        };
        let change = |(volume, set): (usize, &CopySet)| match changes[volume] {
            Some(change) => set.changed(self.ledger[view].sets[volume].version, node, change),
            None => Ok(set.clone()),
        };
        let Ok(sets) = self.latest().sets.iter().enumerate().map(change).collect() else {
            self.coverage.insert("proposal-outdated");
            return;
        };
        if let (Some(CopyChange::Admit), Some(CopyState::Joining { fallback: Some(_), .. })) =
            (changes[0], self.latest().sets[0].copies.get(&node))
        {
            self.coverage.insert("copy-rejoined");
        }
        self.ledger.push(Entry { sets, tenure: self.latest().tenure });
    }

    /// Moves a few messages of one connection.
    fn run_connection(&mut self) {
        if self.connections.is_empty() {
            return;
        }
        let mut connection = self.connections.swap_remove(self.rng.random_range(0..self.connections.len()));
        let sent = self.run_primary_end(&mut connection);
        let (from, to, received) = (connection.from, connection.to, self.run_copy_end(&mut connection));
        if connection.link.is_some() || !connection.requests.is_empty() {
            self.connections.push(connection);
        }
        self.handle(from, sent);
        self.handle(to, received);
    }

    fn run_primary_end(&mut self, connection: &mut Connection) -> Result<(), StoreError> {
        let Some(link) = connection.link else { return Ok(()) };
        let primary = &mut self.nodes[connection.from].primaries[connection.volume];
        for _ in 0..self.rng.random_range(0..6) {
            connection.requests.extend(primary.next_request(link).map(|request| request.to_frame()));
            if let Some(frame) = connection.replies.pop_front_if(|_| !connection.is_stuck) {
                primary.receive(link, Reply::from_frame(frame).unwrap())?;
            }
        }
        connection.link = connection.link.filter(|link| primary.is_connected(*link));
        Ok(())
    }

    fn run_copy_end(&mut self, connection: &mut Connection) -> Result<(), StoreError> {
        let node = &self.nodes[connection.to];
        // A block server locks its store.
        let Some(store) = node.stores.get(connection.volume).filter(|_| node.primaries.is_empty()) else {
            return Ok(());
        };
        for _ in 0..self.rng.random_range(0..6) {
            let Some(frame) = connection.requests.pop_front_if(|_| !connection.is_stuck) else { break };
            let request = Request::from_frame(frame).unwrap();
            if matches!(request, Request::Hello { .. }) && connection.link.is_none() {
                self.coverage.insert("late-hello");
            }
            let written = if let Request::Change(it @ Change::Write { .. }) = &request { it.blocks() } else { 0..0 };
            let receiver = connection.receiver.get_or_insert_with(|| Receiver::new(store.clone()));
            receiver.handle(request, &mut |reply| connection.replies.push_back(reply.to_frame()))?;
            self.sent_blocks += written.end - written.start;
        }
        Ok(())
    }
}
