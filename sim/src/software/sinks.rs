//! A sink outside the cluster that gets the audit and the records of usage, and loses some of its confirmations.
//! `invariants::told` judges what it has got.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use raft_store::command::PolicyKind;
use raft_store::state::State;
use smartnode_api::backend::{Backend, SinkBackend, Write};
use smartnode_api::types::{PutSink, Topic};
use smartnode_daemon::Node;
use smartnode_outward::forms::Message;
use smartnode_outward::target::{Commands, Target};
use smartnode_outward::{Delivery, Post};
use tokio::time::sleep;

use crate::actor::Boot;
use crate::invariants::told::{self, Heard};
use crate::software::history::is_whole;

/// Time that the sink takes for an answer.
const ANSWER: Duration = Duration::from_millis(30);
/// It loses the confirmation of one attempt in so many.
const LOSES: u64 = 7;
/// Pause between two attempts to make the sink.
const AGAIN: Duration = Duration::from_secs(2);

#[derive(Default)]
struct Got {
    heard: Heard,
    attempts: u64,
    repeats: u64,
    violations: Vec<String>,
    /// The revision of the sink, if no usage was billed before it.
    before_usage: Option<u64>,
}

/// The sink. Clones share it.
#[derive(Clone, Default)]
pub struct Listener(Arc<Mutex<Got>>);

impl Listener {
    fn got(&self) -> MutexGuard<'_, Got> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the sink through this node, unless it is there or the calm begins.
    pub async fn work(&self, boot: &Boot, node: &Node) {
        let (backend, ledger) = (node.backend(), &node.context().cluster.ledger);
        let write = Write { caller: backend.root(), idempotency: None, if_revision: None, dry_run: false };
        loop {
            sleep(AGAIN).await;
            if boot.recorder.world_us() >= boot.calm_us
                || ledger.read(|state| state.policies_of(PolicyKind::Sink).next().is_some())
            {
                return;
            }
            let (address, topics) = ("https://sink.example".to_owned(), vec![Topic::Audit, Topic::Usage]);
            let sink = PutSink { address, format: None, topics, kinds: Vec::new(), commands: false };
            if is_whole(ledger)
                && ledger.status().leader == Some(ledger.node())
                && let Ok(sink) = backend.put_sink(&write, None, &"all".parse().expect("a name"), sink).await
                && ledger.read(|state| state.settings.index >= sink.revision && state.metering.lines.is_empty())
            {
                self.got().before_usage = Some(sink.revision);
            }
        }
    }

    /// Describes all violations.
    pub fn verdict(&self, state: &State) -> Vec<String> {
        let got = self.got();
        let sink = state.policies_of(PolicyKind::Sink).next();
        let lacks = sink.and_then(|sink| told::check(state, sink, &got.heard, got.before_usage == Some(sink.revision)));
        got.violations.iter().cloned().chain(lacks).collect()
    }

    /// How often a message came again, and how many records of usage came.
    pub fn counts(&self) -> [(String, u64); 2] {
        let got = self.got();
        let records = got.heard.values().filter(|message| message.topic == "usage").count();
        [("told-again".to_owned(), got.repeats), ("usage-told".to_owned(), records as u64)]
    }
}

#[async_trait]
impl Post for Listener {
    async fn send(&self, _: &Target, messages: &[Message]) -> Delivery {
        let is_lost = {
            let got = &mut *self.got();
            for message in messages {
                got.repeats += u64::from(got.heard.contains_key(&message.id));
                got.violations.extend(told::hear(&mut got.heard, message));
            }
            got.attempts += 1;
            got.attempts.is_multiple_of(LOSES)
        };
        sleep(ANSWER).await;
        let done = if is_lost { messages.len() / 2 } else { messages.len() };
        Delivery { done, error: is_lost.then(|| "its answer is lost".to_owned()), ..Delivery::default() }
    }

    async fn take_commands(&self, _: &Target, _: Arc<dyn Commands>) -> String {
        "there is no broker".to_owned()
    }
}
