//! Sends the whole member list to a node that has just joined or restarted.
//!
//! foca responds to an announcement with one datagram of members. In a large cluster, the node would take minutes to
//! find the others, and would reject their gossip until then.

use foca::{Codec, Header, Message, PostcardCodec};

use super::MembershipCore;
use crate::membership::identity::Identity;

/// This many members fit in a datagram, even with IPv6 addresses.
const MEMBERS_PER_DATAGRAM: usize = 14;

impl MembershipCore {
    /// Called with the datagram that has revealed its sender's new incarnation.
    pub(super) fn send_member_list(&mut self, datagram: &[u8]) {
        let header: Option<Header<Identity>> = PostcardCodec.decode_header(datagram).ok();
        let Some(Header { src, message: Message::Announce, .. }) = header else { return };
        let others: Vec<_> = self.foca.iter_members().filter(|member| member.id().node != src.node).cloned().collect();
        if others.len() > MEMBERS_PER_DATAGRAM {
            others.chunks(MEMBERS_PER_DATAGRAM).for_each(|members| self.send_updates(&src, Message::Feed, members));
        }
    }
}
