//! Generates the classic BPF program of the reset guard. Pure. The constants are from `linux/filter.h`.

use std::net::IpAddr;

/// The fwmark bit that lets a reset pass.
pub(super) const RESET_MARK: u32 = 0x40;

const LOAD_WORD: u16 = 0x20;
const LOAD_BYTE: u16 = 0x30;
const LOAD_LENGTH: u16 = 0x80;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;

/// `SKF_NET_OFF`, which works with any link layer.
const IP_HEADER: u32 = 0xfff0_0000;
const ETHER_TYPE: u32 = 0xffff_f000;
const MARK: u32 = ETHER_TYPE + 20;
const TCP_FLAGS_OFFSET: u32 = 13;
const ONLY_RST: u32 = 0x04;
/// Resets are shorter than 128 bytes.
const LONG_PACKET_BITS: u32 = !127;

type Instruction = [u8; 8];

/// `TC_ACT_UNSPEC` and `TC_ACT_SHOT`.
const PASS: Instruction = statement(RETURN, u32::MAX);
const DROP: Instruction = statement(RETURN, 2);

const fn statement(code: u16, value: u32) -> Instruction {
    let ([a, b], [c, d, e, f]) = (code.to_ne_bytes(), value.to_ne_bytes());
    [a, b, 0, 0, c, d, e, f]
}

/// Skips a number of instructions, depending on whether the loaded value equals `value`.
fn compare(value: u32, skip_if_equal: u8, skip_otherwise: u8) -> Instruction {
    let mut instruction = statement(JUMP_IF_EQUAL, value);
    instruction[2..4].copy_from_slice(&[skip_if_equal, skip_otherwise]);
    instruction
}

/// Passes the packet unless the masked field equals `value`.
fn require(load: u16, offset: u32, mask: u32, value: u32) -> Vec<Instruction> {
    vec![statement(load, offset), statement(AND, mask), compare(value, 1, 0), PASS]
}

fn require_byte(offset: u32, value: u32) -> Vec<Instruction> {
    require(LOAD_BYTE, IP_HEADER + offset, 0xff, value)
}

fn drop_from(sources: Option<&[IpAddr]>, is_ipv4: bool) -> Vec<Instruction> {
    let Some(sources) = sources else { return vec![DROP] };
    let mut program = Vec::new();
    for source in sources.iter().filter(|source| source.is_ipv4() == is_ipv4) {
        let (offset, words): (u32, Vec<u32>) = match source {
            IpAddr::V4(ip) => (12, vec![ip.to_bits()]),
            IpAddr::V6(ip) => (8, [96u32, 64, 32, 0].map(|shift| (ip.to_bits() >> shift) as u32).to_vec()),
        };
        for (at, word) in words.iter().enumerate() {
            program.push(statement(LOAD_WORD, IP_HEADER + offset + 4 * at as u32));
            program.push(compare(*word, 0, (2 * (words.len() - at) - 1) as u8));
        }
        program.push(DROP);
    }
    program.push(PASS);
    program
}

/// Drops the TCP segments that have only the RST flag and lack [`RESET_MARK`]. `None` matches all sources.
pub(super) fn program(sources: Option<&[IpAddr]>) -> Vec<Instruction> {
    let tcp = libc::IPPROTO_TCP as u32;
    let has_no_options = require_byte(0, 0x45);
    let is_first_fragment = require(LOAD_WORD, IP_HEADER + 4, 0x1fff, 0);
    let is_reset = |header_bytes: u32| require_byte(header_bytes + TCP_FLAGS_OFFSET, ONLY_RST);
    let ipv4 =
        [is_reset(20), require_byte(9, tcp), has_no_options, is_first_fragment, drop_from(sources, true)].concat();
    [
        require(LOAD_LENGTH, 0, LONG_PACKET_BITS, 0),
        require(LOAD_WORD, MARK, RESET_MARK, 0),
        vec![
            statement(LOAD_WORD, ETHER_TYPE),
            compare(libc::ETH_P_IP as u32, 1, 0),
            statement(JUMP, ipv4.len() as u32),
        ],
        ipv4,
        require(LOAD_WORD, ETHER_TYPE, 0xffff, libc::ETH_P_IPV6 as u32),
        is_reset(40),
        require_byte(6, tcp),
        drop_from(sources, false),
    ]
    .concat()
}
