use proptest::prelude::*;

use super::*;
use crate::reason;

fn example(code: ReasonCode) -> Reason {
    Reason::Coded(code, (0..5).map(|index| format!("p{index}").into()).collect())
}

#[test]
fn every_code_renders_and_round_trips() {
    assert_eq!(ENTRIES.len(), ReasonCode::ALL.len());
    for reason in ReasonCode::ALL.iter().copied().map(example) {
        assert_eq!(Reason::decode(&reason.encode(REASON_CODES_LEVEL, 512)), reason);
        for text in [reason.to_string(), reason.encode(REASON_CODES_LEVEL - 1, 512)] {
            assert!(!text.is_empty() && !text.contains(['{', '}']) && !text.contains(DELIMITERS), "{text}");
        }
    }
}

#[test]
fn replicated_wording_is_unchanged() {
    let mut texts = include_str!("wording-0.4.txt").to_owned();
    for (name, released) in texts.lines().filter_map(|line| line.split_once(' ')) {
        assert!(ENTRIES.iter().any(|entry| (entry.name, entry.released) == (name, released)), "{name} was moved");
    }
    texts.extend(ENTRIES[ReasonCode::DeploymentCancelled as usize..].iter().map(|entry| entry.template));
    let texts = texts.replace(":node}", "}").replace(":capacity}", "}").replace(":tenant}", "}");
    let checksum = texts.bytes().fold(0_u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    assert_eq!(checksum, 589_841_259, "nodes of different versions would store different bytes");
}

#[test]
fn nested_reasons_follow_the_feature_level() {
    let reason = reason!(AbandonDisk, reason!(DiskUnavailable, "n2"), "db");
    let released = "waits for n2, which has its disk; to start it without: smartnode disk abandon db";
    let current =
        "the machine's disk is unavailable: its node n2 is down; to start with a new disk: smartnode disk abandon db";
    assert_eq!(reason.encode(4, 512), released);
    assert_eq!([render_reason(released), render_reason(&reason.encode(5, 512)), render_reason(current)], [current; 3]);
}

#[test]
fn released_wording_is_reworded_but_process_output_is_not() {
    for reason in REWORDED.iter().copied().map(example) {
        assert_eq!(render_reason(&reason.text_at(4)), reason.to_string());
    }
    for reason in ReasonCode::ALL.iter().copied().map(example) {
        assert_eq!(render_reason(&reason.to_string()), reason.to_string());
    }
    assert_eq!(
        render_reason("web-1: its program ended with 1; attempt 8 after 12s; its last output: is done"),
        "web-1: exited with code 1; restart 8 in 12s; its last output: is done"
    );
}

#[test]
fn host_interruptions_are_recognized_in_both_wordings() {
    let restarting = |cause: Reason| reason!(Restart, cause, 1, "now");
    for level in [4, 5] {
        assert!(crate::model::is_host_interruption(&restarting(reason!(HostShutDown)).text_at(level)));
        assert!(crate::model::is_host_interruption(&reason!(SupervisorKilled).text_at(level)));
        assert!(!crate::model::is_host_interruption(&restarting(reason!(Exited, 1)).text_at(level)));
    }
    assert_eq!(restart_cause("outdated; restart the machine"), "outdated; restart the machine");
}

#[test]
fn invalid_values_are_quoted_once_and_escaped() {
    for (value, shown) in [("x", r#""x""#), (r#""x""#, r#""x""#), ("[\u{1b}", r#""[\u{1b}""#)] {
        let message = reason!(InvalidValue, "port", value, "1-65535").to_string();
        assert_eq!(message, format!("invalid port {shown}: expected 1-65535"));
    }
}

#[test]
fn deep_nesting_is_treated_as_text() {
    let deep = "\u{2}Exited\u{1f}".repeat(10_000) + &"\u{3}".repeat(10_000);
    assert_eq!(Reason::decode(&deep).code(), None);
}

proptest! {
    #[test]
    fn text_cannot_forge_a_reason(text in "(\u{2}NoNode|\u{3}|\u{1f}|\\PC){0,8}", bytes_max in 0..40_usize) {
        prop_assert!(!is_encoded_reason(&render_reason(&text)));
        prop_assert!(!is_encoded_reason(&Reason::from(&text).encode(REASON_CODES_LEVEL, bytes_max)));
        let stored = reason!(Both, text, text).encode(REASON_CODES_LEVEL, bytes_max);
        let decoded = Reason::decode(&stored);
        prop_assert_eq!(decoded.encode(REASON_CODES_LEVEL, bytes_max), stored);
        prop_assert!(matches!(
            decoded,
            Reason::Coded(ReasonCode::Both, parts) if matches!(parts[..], [Reason::Text(_), Reason::Text(_)])
        ));
    }
}
