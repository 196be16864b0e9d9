//! Changes nftables over netlink, for the rules that every machine start needs. Running `nft` instead would take 10 to
//! 30 ms. The constants are from `linux/netfilter/nf_tables.h`.
//!
//! After a script that deletes an object or declares an existing chain or set, `nft` waits about 15 ms for an RCU grace
//! period before it exits. The first machine of a network waits for several scripts, so these avoid both in new tables.

use std::io;

use libc::NETLINK_NETFILTER;
use parking_lot::Mutex;

use super::netlink::{Netlink, attribute, message};

const SUBSYSTEM: u16 = 10;
const MSG_BATCH_BEGIN: u16 = 16;
const MSG_BATCH_END: u16 = 17;
const MSG_NEWTABLE: u16 = SUBSYSTEM << 8;
const MSG_GETTABLE: u16 = SUBSYSTEM << 8 | 1;
pub(super) const MSG_DELTABLE: u16 = SUBSYSTEM << 8 | 2;
const MSG_NEWCHAIN: u16 = SUBSYSTEM << 8 | 3;
const MSG_GETCHAIN: u16 = SUBSYSTEM << 8 | 4;
const MSG_DELCHAIN: u16 = SUBSYSTEM << 8 | 5;
const MSG_NEWRULE: u16 = SUBSYSTEM << 8 | 6;
const MSG_DELRULE: u16 = SUBSYSTEM << 8 | 8;
const MSG_DELSET: u16 = SUBSYSTEM << 8 | 11;
const MSG_NEWSETELEM: u16 = SUBSYSTEM << 8 | 12;
const MSG_DELSETELEM: u16 = SUBSYSTEM << 8 | 14;
pub(super) const MSG_NEWGEN: u16 = SUBSYSTEM << 8 | 15;

/// The attribute that names the table has the same number in all messages.
pub(super) const TABLE_NAME: u16 = 1;
const CHAIN_NAME: u16 = 3;
const CHAIN_HOOK: u16 = 4;
const CHAIN_TYPE: u16 = 7;
const HOOK_NUMBER: u16 = 1;
const HOOK_PRIORITY: u16 = 2;
const RULE_CHAIN: u16 = 2;
const RULE_EXPRESSIONS: u16 = 4;
const SET_NAME: u16 = 2;
const ELEMENTS_SET: u16 = 2;
const ELEMENTS_LIST: u16 = 3;
const ELEMENT_KEY: u16 = 1;
const ELEMENT_DATA: u16 = 2;
const ELEMENT_TIMEOUT: u16 = 4;
const LIST_ITEM: u16 = 1;
const EXPRESSION_NAME: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
const DATA_VALUE: u16 = 1;
const DATA_VERDICT: u16 = 2;
const VERDICT_CODE: u16 = 1;
const VERDICT_CHAIN: u16 = 2;

const POSTROUTING: u32 = 4;
const SOURCE_NAT_PRIORITY: u32 = 100;
const CT_STATE: u32 = 0;
const NOT_EQUAL: u32 = 1;
const DROP: i32 = 0;
const GOTO: i32 = -4;
const VERDICT_REGISTER: u32 = 0;
const DATA_REGISTER: u32 = 1;
const LINK_HEADER: u32 = 0;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const META_IIFNAME: u32 = 6;
const META_L4PROTO: u32 = 16;

/// A part of a frame. The numbers are byte offsets in a header.
#[derive(Debug, Clone, Copy)]
pub(super) enum Field {
    Link(u32),
    Network(u32),
    Transport(u32),
    /// The protocol that follows all IP headers.
    TransportProtocol,
    /// Compared with an [`interface_key`].
    InputInterface,
}

/// Encoded comparisons, all of which must hold.
pub(super) type Condition = Vec<u8>;

impl Field {
    pub(super) fn is(self, value: &[u8]) -> Condition {
        self.compare(value, false)
    }

    pub(super) fn is_not(self, value: &[u8]) -> Condition {
        self.compare(value, true)
    }

    fn compare(self, value: &[u8], is_negated: bool) -> Condition {
        let payload =
            |header, offset| expression("payload", &[DATA_REGISTER, header, offset, value.len() as u32], None);
        let load = match self {
            Field::Link(offset) => payload(LINK_HEADER, offset),
            Field::Network(offset) => payload(NETWORK_HEADER, offset),
            Field::Transport(offset) => payload(TRANSPORT_HEADER, offset),
            Field::TransportProtocol => expression("meta", &[DATA_REGISTER, META_L4PROTO], None),
            Field::InputInterface => expression("meta", &[DATA_REGISTER, META_IIFNAME], None),
        };
        [load, expression("cmp", &[DATA_REGISTER, is_negated.into()], Some(attribute(DATA_VALUE, value)))].concat()
    }
}

/// An interface name as the kernel compares it.
pub(super) fn interface_key(name: &str) -> Vec<u8> {
    let mut key = name.as_bytes().to_vec();
    key.resize(libc::IFNAMSIZ, 0);
    key
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, format!("{value}\0").as_bytes())
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | libc::NLA_F_NESTED as u16, &attributes.concat())
}

/// The attributes of an expression are numbered from one: first its `numbers`, then its `data`.
fn expression(name: &str, numbers: &[u32], data: Option<Vec<u8>>) -> Vec<u8> {
    let mut attributes: Vec<_> = (1..).zip(numbers).map(|(kind, it)| attribute(kind, &it.to_be_bytes())).collect();
    attributes.extend(data.map(|data| nested(numbers.len() as u16 + 1, &[data])));
    nested(LIST_ITEM, &[text(EXPRESSION_NAME, name), nested(EXPRESSION_DATA, &attributes)])
}

fn goto(chain: &str) -> Vec<u8> {
    nested(DATA_VERDICT, &[attribute(VERDICT_CODE, &GOTO.to_be_bytes()), text(VERDICT_CHAIN, chain)])
}

/// The body of a request. `table` is `FAMILY NAME`, as in scripts.
fn body(table: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    let (family, name) = table.split_once(' ').unwrap_or_default();
    let family = match family {
        "bridge" => libc::NFPROTO_BRIDGE,
        "ip" => libc::NFPROTO_IPV4,
        "ip6" => libc::NFPROTO_IPV6,
        _ => libc::NFPROTO_INET,
    };
    [vec![family as u8, 0, 0, 0], text(TABLE_NAME, name), attributes.concat()].concat()
}

/// Changes to one table, which take effect together or not at all.
#[derive(Debug)]
pub(super) struct Batch {
    table: String,
    messages: Vec<u8>,
}

impl Batch {
    pub(super) fn new(table: impl Into<String>) -> Self {
        Batch { table: table.into(), messages: Vec::new() }
    }

    fn push(&mut self, kind: u16, flags: i32, attributes: &[Vec<u8>]) {
        self.messages.extend(message(kind, flags, &body(&self.table, attributes)));
    }

    /// Creates a chain, or empties it if it exists.
    pub(super) fn reset_chain(&mut self, chain: &str) {
        self.push(MSG_NEWCHAIN, libc::NLM_F_CREATE, &[text(CHAIN_NAME, chain)]);
        self.push(MSG_DELRULE, 0, &[text(RULE_CHAIN, chain)]);
    }

    /// Creates the table and a base chain in it, unless they exist.
    pub(super) fn add_source_nat_chain(&mut self, chain: &str) {
        let hook = [(HOOK_NUMBER, POSTROUTING), (HOOK_PRIORITY, SOURCE_NAT_PRIORITY)];
        let hook = nested(CHAIN_HOOK, &hook.map(|(kind, value)| attribute(kind, &value.to_be_bytes())));
        self.push(MSG_NEWTABLE, libc::NLM_F_CREATE, &[]);
        self.push(MSG_NEWCHAIN, libc::NLM_F_CREATE, &[text(CHAIN_NAME, chain), hook, text(CHAIN_TYPE, "nat")]);
    }

    /// Appends `ct state != 0 iifname "PREFIX*" drop`. The first match always holds, but enables connection tracking.
    pub(super) fn drop_tracked_from(&mut self, chain: &str, prefix: &str) {
        let verdict = nested(DATA_VERDICT, &[attribute(VERDICT_CODE, &DROP.to_be_bytes())]);
        let expressions = [
            expression("ct", &[DATA_REGISTER, CT_STATE], None),
            expression("cmp", &[DATA_REGISTER, NOT_EQUAL], Some(attribute(DATA_VALUE, &[0; 4]))),
            Field::InputInterface.is(prefix.as_bytes()),
            expression("immediate", &[VERDICT_REGISTER], Some(verdict)),
        ];
        let rule = [text(RULE_CHAIN, chain), nested(RULE_EXPRESSIONS, &expressions)];
        self.push(MSG_NEWRULE, libc::NLM_F_CREATE | libc::NLM_F_APPEND, &rule);
    }

    pub(super) fn delete_chain(&mut self, chain: &str) {
        self.push(MSG_DELCHAIN, 0, &[text(CHAIN_NAME, chain)]);
    }

    /// Appends a rule that goes to the chain `target` if all conditions hold.
    pub(super) fn add_rule(&mut self, chain: &str, conditions: &[&[u8]], target: &str) {
        let verdict = expression("immediate", &[VERDICT_REGISTER], Some(goto(target)));
        let rule = [text(RULE_CHAIN, chain), nested(RULE_EXPRESSIONS, &[conditions.concat(), verdict])];
        self.push(MSG_NEWRULE, libc::NLM_F_CREATE | libc::NLM_F_APPEND, &rule);
    }

    /// Adds a key to a set or, with a `target` chain, to a verdict map. The element may already exist.
    pub(super) fn add_element(&mut self, set: &str, key: &[u8], target: Option<&str>) {
        self.push(MSG_NEWSETELEM, libc::NLM_F_CREATE, &element(set, key, target));
    }

    pub(super) fn add_expiring_element(&mut self, set: &str, key: &[u8], timeout_ms: u64) {
        let element =
            [nested(ELEMENT_KEY, &[attribute(DATA_VALUE, key)]), attribute(ELEMENT_TIMEOUT, &timeout_ms.to_be_bytes())];
        let list = nested(ELEMENTS_LIST, &[nested(LIST_ITEM, &element)]);
        self.push(MSG_NEWSETELEM, libc::NLM_F_CREATE, &[text(ELEMENTS_SET, set), list]);
    }

    pub(super) fn flush_set(&mut self, set: &str) {
        self.push(MSG_DELSETELEM, 0, &[text(ELEMENTS_SET, set)]);
    }

    pub(super) fn delete_set(&mut self, set: &str) {
        self.push(MSG_DELSET, 0, &[text(SET_NAME, set)]);
    }

    pub(super) fn delete_element(&mut self, set: &str, key: &[u8]) {
        self.push(MSG_DELSETELEM, 0, &element(set, key, None));
    }
}

fn element(set: &str, key: &[u8], target: Option<&str>) -> [Vec<u8>; 2] {
    let data = target.map(|chain| nested(ELEMENT_DATA, &[goto(chain)])).unwrap_or_default();
    let element = nested(LIST_ITEM, &[nested(ELEMENT_KEY, &[attribute(DATA_VALUE, key)]), data]);
    [text(ELEMENTS_SET, set), nested(ELEMENTS_LIST, &[element])]
}

/// A connection to the namespace of the thread that opened it. Keep it open: closing it blocks until the kernel has
/// freed all deleted rules.
#[derive(Debug)]
pub(super) struct Nftables(Mutex<Netlink>);

impl Nftables {
    pub(super) fn open() -> io::Result<Self> {
        Ok(Nftables(Mutex::new(Netlink::open(NETLINK_NETFILTER)?)))
    }

    pub(super) fn commit(&self, batch: Batch) -> io::Result<()> {
        let boundary = |kind| message(kind, 0, &u32::from(SUBSYSTEM).to_be_bytes());
        self.0.lock().execute_all(&[boundary(MSG_BATCH_BEGIN), batch.messages, boundary(MSG_BATCH_END)].concat())
    }

    pub(super) fn has_table(&self, table: &str) -> io::Result<bool> {
        Ok(fabric::if_found(self.0.lock().execute(MSG_GETTABLE, &body(table, &[])))?.is_some())
    }

    pub(super) fn has_chain(&self, table: &str, chain: &str) -> bool {
        self.0.lock().execute(MSG_GETCHAIN, &body(table, &[text(CHAIN_NAME, chain)])).is_ok()
    }
}
