//! Tests that frames arrive whole or in part, and that arbitrary datagrams do no harm.

use fabric::model::Vni;
use proptest::prelude::*;

use super::*;
use crate::fixtures::{data_frame, endpoint, gso_frame};

const CHUNK_BYTES: usize = 1_400;

fn plain_frame(bytes: usize) -> Vec<u8> {
    let mut whole = Vnet::default().to_bytes().to_vec();
    whole.extend_from_slice(&data_frame(&endpoint(1, 1, 1), &endpoint(2, 2, 1)));
    whole.resize(bytes, 9);
    whole
}

fn header(number: u16, index: usize, chunks: usize) -> ChunkHeader {
    let vni = Vni::new(7).unwrap();
    ChunkHeader { forwarded: false, vni, epoch: 3, frame_number: number, index: index as u8, chunk_count: chunks as u8 }
}

/// Splits a frame into chunks as the peer receives them.
fn chunks(frame: &[u8], number: u16) -> Vec<(ChunkHeader, Bytes)> {
    let ranges = split(frame, CHUNK_BYTES, false).unwrap();
    let count = ranges.len();
    let chunk = |(at, range): (usize, Range<usize>)| {
        let mut datagram = Vec::new();
        header(number, at, count).write(&mut datagram);
        datagram.extend_from_slice(&frame[range]);
        assert!(datagram.len() <= CHUNK_BYTES + CHUNK_HEADER_BYTES);
        ChunkHeader::parse(&datagram.into()).unwrap()
    };
    ranges.into_iter().enumerate().map(chunk).collect()
}

fn push_all(
    assembler: &mut Assembler,
    at_ms: u64,
    chunks: impl IntoIterator<Item = (ChunkHeader, Bytes)>,
) -> Vec<Reassembled> {
    let mut out = Vec::new();
    for (header, chunk) in chunks {
        assembler.push(Duration::from_millis(at_ms), header, chunk, &mut out);
    }
    out
}

fn expect_whole(arrived: &[Reassembled]) -> Vec<u8> {
    match arrived {
        [Reassembled::Whole(_, chunks)] => chunks.concat(),
        other => panic!("not one whole frame: {other:?}"),
    }
}

#[test]
fn chunk_header_round_trips() {
    let one = ChunkHeader { forwarded: true, epoch: u64::MAX - 1, ..header(513, 4, 9) };
    let mut datagram = Vec::new();
    one.write(&mut datagram);
    assert_eq!(datagram.len(), CHUNK_HEADER_BYTES);
    datagram.extend_from_slice(b"piece");
    let (read, chunk) = ChunkHeader::parse(&datagram.clone().into()).unwrap();
    assert_eq!((read, &chunk[..]), (one, &b"piece"[..]));
    for (at, value) in [(0, 0), (0, 3), (15, 4), (15, 0)] {
        let mut bad = datagram.clone();
        bad[at] = value;
        assert_eq!(ChunkHeader::parse(&bad.into()), None, "byte {at} = {value}");
    }
    let mut zero_vni = datagram.clone();
    zero_vni[1..4].copy_from_slice(&[0; 3]);
    assert_eq!(ChunkHeader::parse(&zero_vni.into()), None);
    assert_eq!(ChunkHeader::parse(&Bytes::from_static(&[1; 15])), None);
}

#[test]
fn small_frame_is_a_single_chunk() {
    let frame = plain_frame(CHUNK_BYTES);
    assert_eq!(split(&frame, CHUNK_BYTES, true).unwrap().len(), 1);
    assert_eq!(expect_whole(&push_all(&mut Assembler::default(), 0, chunks(&frame, 1))), frame);
}

#[test]
fn gso_splits_evenly_and_reassembles_out_of_order() {
    for v6 in [false, true] {
        for segment in [100, 536, 1_200] {
            let frame = gso_frame(v6, &[5; 20_000], segment);
            let mut chunked = chunks(&frame, 1);
            assert!(chunked.iter().rev().skip(1).all(|(_, chunk)| chunk.len() == CHUNK_BYTES));
            chunked.reverse();
            assert_eq!(expect_whole(&push_all(&mut Assembler::default(), 0, chunked)), frame);
        }
    }
}

#[test]
fn unsplittable_frames_are_rejected() {
    assert_eq!(split(&plain_frame(1_500), CHUNK_BYTES, true), Err(SplitError::TooBig));
    assert_eq!(split(&plain_frame(1_500), CHUNK_BYTES, false), Ok(vec![0..1_400, 1_400..1_500]));
    let wide = gso_frame(false, &[5; 9_000], 1_380);
    assert_eq!(split(&wide, CHUNK_BYTES, true), Err(SplitError::TooBig), "a segment does not fit");
    assert!(split(&wide, CHUNK_BYTES, false).unwrap().iter().all(|range| range.len() <= CHUNK_BYTES));
    let pieces = chunks(&wide, 1);
    assert_eq!(expect_whole(&push_all(&mut Assembler::default(), 0, pieces.clone())), wide);
    let late = push_all(&mut Assembler::default(), 0, pieces[1..].to_vec());
    assert_eq!(late, [], "and nothing of it can be used without all of it");
    assert_eq!(split(&plain_frame(1_500), 4, false), Err(SplitError::TooBig), "too many pieces");
    assert_eq!(split(b"short", CHUNK_BYTES, false), Err(SplitError::Malformed));
    assert_eq!(split(&plain_frame(FRAME_BYTES_MAX + 1), CHUNK_BYTES, false), Err(SplitError::Malformed));
    let mut invalid = plain_frame(1_000);
    invalid[1] = 3;
    assert_eq!(split(&invalid, CHUNK_BYTES, false), Err(SplitError::Malformed));
}

#[test]
fn data_around_a_lost_chunk_is_delivered() {
    let payload: Vec<u8> = (0..10_000u32).map(|n| (n % 251) as u8).collect();
    let frame = gso_frame(false, &payload, 1_348);
    let (mut assembler, mut chunked, head) = (Assembler::default(), chunks(&frame, 1), frame.len() - payload.len());
    chunked.remove(3);
    let mut out = push_all(&mut assembler, 0, chunked);
    assembler.finish(&mut out);
    let [Reassembled::Parts(_, parts)] = &out[..] else { panic!("no parts: {out:?}") };
    let delivered: Vec<&[u8]> = parts.iter().map(|part| &part[head..]).collect();
    assert_eq!(delivered, [&frame[head..3 * CHUNK_BYTES], &frame[4 * CHUNK_BYTES..]]);
    let sequence = |frame: &[u8]| u32::from_be_bytes(frame[head - 28..head - 24].try_into().unwrap());
    assert_eq!(sequence(&parts[1]).wrapping_sub(sequence(&frame)) as usize, 4 * CHUNK_BYTES - head);
}

#[test]
fn segments_around_lost_chunks_are_delivered_after_the_timeout() {
    for v6 in [false, true] {
        let payload: Vec<u8> = (0..10_000u32).map(|n| (n % 251) as u8).collect();
        let frame = gso_frame(v6, &payload, 1_000);
        let chunked = frame.chunks(1_000).map(Bytes::copy_from_slice);
        let chunked: Vec<_> = (0..11).map(|at| header(1, at, 11)).zip(chunked).collect();
        let mut assembler = Assembler::default();
        let remaining = chunked.into_iter().enumerate().filter(|(at, _)| ![3, 8].contains(at)).map(|(_, chunk)| chunk);
        assert_eq!(push_all(&mut assembler, 5, remaining), []);
        let mut out = Vec::new();
        let deadline = Duration::from_millis(5) + ASSEMBLY_TIMEOUT;
        assert_eq!(assembler.deadline(), Some(deadline));
        assembler.expire(deadline - Duration::from_millis(1), &mut out);
        assert_eq!(out, []);
        assembler.expire(deadline, &mut out);
        let [Reassembled::Parts(_, parts)] = &out[..] else { panic!("no parts: {out:?}") };
        let head = frame.len() - payload.len();
        let delivered: Vec<&[u8]> = parts.iter().map(|part| &part[head..]).collect();
        assert_eq!(delivered, [&frame[head..3_000], &frame[4_000..8_000], &frame[9_000..]]);
        for part in parts {
            let (vnet, inner) = Vnet::parse(part).unwrap();
            assert!(vnet.is_valid(inner, inner.len()));
        }
        assert_eq!(assembler.deadline(), None);
    }
}

#[test]
fn salvage_requires_gso_and_the_first_chunk() {
    let lost = |frame: &[u8], missing: usize| {
        let mut chunked = chunks(frame, 1);
        chunked.remove(missing);
        let mut assembler = Assembler::default();
        assert_eq!(push_all(&mut assembler, 0, chunked), []);
        let mut out = Vec::new();
        assembler.expire(ASSEMBLY_TIMEOUT, &mut out);
        matches!(out[..], [Reassembled::Lost(_)])
    };
    assert!(lost(&gso_frame(false, &[5; 9_000], 1_000), 0));
    assert!(lost(&plain_frame(4_000), 1));
}

#[test]
fn oldest_frame_is_evicted_and_duplicates_ignored() {
    let frame = gso_frame(false, &[5; 3_000], 1_000);
    let mut assembler = Assembler::default();
    let mut out = Vec::new();
    for number in 0..=ASSEMBLIES_MAX as u16 {
        let first = chunks(&frame, number).swap_remove(0);
        out.extend(push_all(&mut assembler, 0, [first.clone(), first]));
    }
    assert!(matches!(&out[..], [Reassembled::Parts(header, parts)] if header.frame_number == 0 && parts.len() == 1));
    // The other frames can still complete.
    let rest: Vec<_> = chunks(&frame, 1).split_off(1);
    assert_eq!(expect_whole(&push_all(&mut assembler, 0, rest)), frame);
}

#[test]
fn frame_far_behind_is_abandoned_immediately() {
    let mut assembler = Assembler::default();
    let chunked = chunks(&gso_frame(false, &[5; 3_000], 1_000), u16::MAX - 3);
    assert_eq!(push_all(&mut assembler, 0, [chunked[0].clone(), chunked[2].clone()]), []);
    let small = plain_frame(100);
    let next = |assembler: &mut Assembler, number: u16| push_all(assembler, 0, chunks(&small, number));
    for ahead in 1..ASSEMBLIES_MAX as u16 {
        assert_eq!(next(&mut assembler, (u16::MAX - 3).wrapping_add(ahead)).len(), 1);
    }
    let out = next(&mut assembler, (u16::MAX - 3).wrapping_add(ASSEMBLIES_MAX as u16));
    assert!(matches!(&out[..], [Reassembled::Parts(_, parts), Reassembled::Whole(..)] if parts.len() == 2), "{out:?}");
    push_all(&mut assembler, 0, chunked[..1].to_vec());
    let mut rest = Vec::new();
    assembler.finish(&mut rest);
    assert_eq!((rest.len(), assembler.deadline()), (1, None));
}

#[test]
fn oversized_reassembly_is_dropped() {
    let mut assembler = Assembler::default();
    let large = Bytes::from(vec![0; CHUNK_BYTES]);
    let out = push_all(&mut assembler, 0, (0..60).map(|at| (header(1, at, 60), large.clone())));
    assert!(matches!(out[..], [Reassembled::Lost(_)]), "{out:?}");
}

#[test]
fn gso_frame_splits_into_standalone_segments() {
    let payload: Vec<u8> = (0..2_500u32).map(|n| n as u8).collect();
    let frames = split_into_segments(&gso_frame(true, &payload, 1_000), CHUNK_BYTES).unwrap();
    let head = frames[0].len() - 1_000;
    assert_eq!(frames.iter().map(Vec::len).collect::<Vec<_>>(), [head + 1_000, head + 1_000, head + 500]);
    assert_eq!(frames.iter().flat_map(|frame| frame[head..].to_vec()).collect::<Vec<_>>(), payload);
    for frame in &frames {
        let (vnet, inner) = Vnet::parse(frame).unwrap();
        assert!(!vnet.is_gso() && vnet.is_valid(inner, inner.len()));
    }
    assert_eq!(split_into_segments(&plain_frame(500), CHUNK_BYTES), None);
    let shortened = split_into_segments(&gso_frame(true, &payload, 1_000), head + 900).unwrap();
    assert_eq!(shortened.iter().map(|frame| frame.len() - head).collect::<Vec<_>>(), [900, 900, 700]);
}

/// Chunks of a GSO frame with a wrong count or wrong lengths, as a hostile peer may send them.
fn forged_chunks(payload: usize, chunks: usize, longer: usize) -> Vec<(ChunkHeader, Bytes)> {
    let frame = gso_frame(false, &vec![5; payload], 1_310);
    let head = frame.len() - payload;
    let first = Bytes::copy_from_slice(&frame[..head + 1_310]);
    let other = Bytes::from(vec![6; 1_310 + longer]);
    let rest = (1..50).map(|at| (header(1, at, chunks), other.clone()));
    std::iter::once((header(1, 0, chunks), first)).chain(rest).collect()
}

#[test]
fn chunks_inconsistent_with_gso_length_are_dropped() {
    for (payload, chunks, longer) in [(1_400, 60, 0), (65_000, 60, 0), (65_000, 50, 1), (60_000, 50, 0)] {
        let mut assembler = Assembler::default();
        let mut out = push_all(&mut assembler, 0, forged_chunks(payload, chunks, longer));
        assembler.expire(ASSEMBLY_TIMEOUT, &mut out);
        assert!(matches!(out[..], [Reassembled::Lost(_)]), "{payload} {chunks} {longer}: {out:?}");
    }
}

#[test]
fn frame_with_invalid_vnet_header_is_dropped() {
    let mut invalid = plain_frame(200);
    invalid[1] = 3;
    let out = push_all(&mut Assembler::default(), 0, [(header(1, 0, 1), invalid.into())]);
    assert!(matches!(out[..], [Reassembled::Lost(_)]));
    for short in [&b""[..], b"\0\0\0"] {
        let out = push_all(&mut Assembler::default(), 0, [(header(1, 0, 1), Bytes::from_static(short))]);
        assert!(matches!(out[..], [Reassembled::Lost(_)]), "{short:?}");
    }
}

#[test]
fn assembly_timeout_counts_from_the_last_chunk() {
    let chunked = chunks(&gso_frame(false, &[5; 3_000], 1_000), 1);
    let timeout_ms = ASSEMBLY_TIMEOUT.as_millis() as u64;
    let mut assembler = Assembler::default();
    let slow: Vec<_> =
        (0..3).flat_map(|at| push_all(&mut assembler, timeout_ms / 2 * at, [chunked[at as usize].clone()])).collect();
    assert!(matches!(&slow[..], [Reassembled::Whole(..)]), "{slow:?}");
    let mut assembler = Assembler::default();
    assert_eq!(push_all(&mut assembler, 0, chunked[..2].to_vec()), []);
    let out = push_all(&mut assembler, timeout_ms, chunked[2..].to_vec());
    assert!(matches!(&out[..], [Reassembled::Parts(_, parts)] if parts.len() == 1), "{out:?}");
}

proptest! {
    #[test]
    fn arbitrary_datagrams_never_panic(
        datagrams in prop::collection::vec((any::<[u8; 16]>(), prop::collection::vec(any::<u8>(), 0..80)), 0..60)
    ) {
        let mut assembler = Assembler::default();
        let mut out = Vec::new();
        for (at, (mut head, chunk)) in datagrams.into_iter().enumerate() {
            // Use few distinct frame numbers and chunk counts, so that some frames complete.
            (head[0], head[12], head[13]) = (1 + head[0] % 2, 0, head[13] % 3);
            (head[14], head[15]) = (head[14] % 4, head[15] % 5);
            let datagram = Bytes::from([&head[..], &chunk].concat());
            let Some((header, chunk)) = ChunkHeader::parse(&datagram) else { continue };
            let now = Duration::from_millis(at as u64);
            assembler.push(now, ChunkHeader { epoch: 1, ..header }, chunk, &mut out);
            assembler.expire(now, &mut out);
        }
        assembler.expire(Duration::MAX, &mut out);
        prop_assert_eq!(assembler.deadline(), None);
    }

    #[test]
    fn corrupt_gso_frames_yield_valid_frames_or_none(
        length in 1usize..9_000, segment in 1u16..1_200, v6: bool, missing in 0usize..9,
        damage in prop::collection::vec((0usize..100, any::<u8>()), 0..6),
        hostile in prop::collection::vec((0usize..90, any::<u8>()), 0..3)
    ) {
        let mut frame = gso_frame(v6, &vec![3; length], segment);
        for (at, value) in damage {
            let at = at % frame.len();
            frame[at] = value;
        }
        let Ok(ranges) = split(&frame, CHUNK_BYTES, false) else { return Ok(()) };
        let count = ranges.len();
        let mut assembler = Assembler::default();
        let mut out = Vec::new();
        for (at, range) in ranges.into_iter().enumerate().filter(|(at, _)| *at != missing) {
            let mut chunk = frame[range].to_vec();
            // A hostile peer may send chunks that `split` never produces.
            hostile.iter().for_each(|(at, value)| chunk.get_mut(*at).into_iter().for_each(|byte| *byte = *value));
            assembler.push(Duration::ZERO, header(1, at, count), chunk.into(), &mut out);
            prop_assert!(assembler.pending.len() <= ASSEMBLIES_MAX);
        }
        assembler.expire(ASSEMBLY_TIMEOUT, &mut out);
        for arrived in out {
            match arrived {
                Reassembled::Whole(_, chunks) => prop_assert!(!hostile.is_empty() || chunks.concat() == frame),
                Reassembled::Parts(_, parts) => {
                    for part in parts {
                        let (vnet, inner) = Vnet::parse(&part).unwrap();
                        prop_assert!(vnet.is_valid(inner, inner.len()));
                    }
                }
                Reassembled::Lost(_) => {}
            }
        }
    }
}
