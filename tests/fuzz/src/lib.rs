//! Fuzz targets for `make fuzz`. Each passes arbitrary bytes to parsers, which must not panic, hang or exhaust memory.

use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use fabric::model::{Mac, Schedule, Vni};
use fabric::{MachineId, NodeId};
use netvirt::directory::{Endpoint, Network, Tenant};
use netvirt::forward::{self, FrameOrigin};
use netvirt::superframe::{self, Assembler, ChunkHeader};
use smartnode_compose::Variables;
use smartnode_compose::bundle::{BundledFile, FileBundle};
use smartnode_image_store::images::config::ImageConfig;
use smartnode_image_store::{Document, TarReader, disk_format};

/// A fuzz target. Returns whether the parser accepted the input.
pub type Target = fn(&[u8]) -> bool;

/// All targets. Each has valid sample inputs in `seeds/NAME`.
pub const TARGETS: &[(&str, Target)] = &[
    ("compose", fuzz_compose),
    ("cron", fuzz_cron),
    ("disk", fuzz_disk),
    ("dotenv", fuzz_dotenv),
    ("frame", fuzz_frame),
    ("json", fuzz_json),
    ("manifest", fuzz_manifest),
    ("prices", fuzz_prices),
    ("tar", fuzz_tar),
];

/// Splits the input at form feeds into a compose file and the files `a`, `b` and `c`, which it may reference.
fn fuzz_compose(input: &[u8]) -> bool {
    let mut parts = input.split(|byte| *byte == 0x0c);
    let text = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let mut bundle = FileBundle::default();
    for (path, bytes) in ["/p/a", "/p/b", "/p/c"].into_iter().zip(parts) {
        bundle.files.insert(path.to_owned(), BundledFile { bytes: bytes.to_vec(), is_executable: false });
    }
    let variables = Variables::from([("A".to_owned(), "1".to_owned()), ("LONG".to_owned(), "x".repeat(10_000))]);
    bundle.load(&text, ("shop", "/p"), &variables).is_ok_and(|project| {
        project.to_printable();
        smartnode_compose::plan::plan(&bundle, &project).is_ok()
    })
}

fn fuzz_dotenv(input: &[u8]) -> bool {
    smartnode_compose::dotenv::parse(".env", &String::from_utf8_lossy(input), &|_| None).is_ok()
}

fn fuzz_cron(input: &[u8]) -> bool {
    let Ok(schedule) = String::from_utf8_lossy(input).parse::<Schedule>() else { return false };
    let (hour, minute) = schedule.times().next().expect("a valid schedule has a time of day");
    assert!(hour < 24 && minute < 60 && schedule.matches_time(hour, minute));
    true
}

fn fuzz_prices(input: &[u8]) -> bool {
    fabric::parse_price_list(String::from_utf8_lossy(input).lines()).is_ok()
}

fn fuzz_json(input: &[u8]) -> bool {
    let is_valid = |text: &[u8]| serde_json::from_slice::<serde_json::Value>(text).is_ok();
    if let Some(rewritten) = fabric::json::rewrite_whole_floats(input) {
        assert_eq!(is_valid(&rewritten), is_valid(input));
    }
    fabric::json::check_memory(input, 1 << 20).is_ok()
}

fn fuzz_manifest(input: &[u8]) -> bool {
    Document::parse(input).is_ok() | ImageConfig::parse(input).is_ok()
}

fn fuzz_tar(input: &[u8]) -> bool {
    let mut archive = input.to_vec();
    // Fix the header checksums, or the parser would reject every mutated header at once.
    for header in archive.as_chunks_mut::<512>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar")) {
        header[148..156].fill(b' ');
        let sum: u32 = header.iter().copied().map(u32::from).sum();
        header[148..156].copy_from_slice(format!("{sum:07o}\0").as_bytes());
    }
    let mut members = TarReader::new(&archive[..]);
    std::iter::from_fn(|| members.next_member().transpose()).all(|member| member.is_ok())
}

/// Parses a disk image that consists of the input repeated, so that a short input can reach tables at high offsets.
fn fuzz_disk(input: &[u8]) -> bool {
    let mut read_at = |offset: u64, buffer: &mut [u8]| {
        let mut rotated = input.to_vec();
        rotated.rotate_left(offset as usize % input.len());
        buffer.chunks_mut(input.len()).for_each(|part| part.copy_from_slice(&rotated[..part.len()]));
        Ok(())
    };
    let Ok(Some((format, _))) = disk_format(input) else { return false };
    fabric::check_disk_image(format, 256 << 10, &mut read_at).is_ok()
}

/// A network with machine 1 on node 1 and machine 2 on node 2.
fn network() -> Network {
    let subnets = ["10.0.0.0/24", "fd00::/64"].map(|subnet| subnet.parse().expect("valid subnet"));
    let mut network = Network::new(Vni::new(7).expect("valid VNI"), Tenant::from_name("a"), subnets.to_vec(), 1_400);
    let endpoint = |n: u8| Endpoint {
        machine: MachineId([n; 16]),
        mac: Mac([2, 0, 0, 0, 0, n]),
        addresses: vec![Ipv4Addr::new(10, 0, 0, 10 + n).into(), [0xfd00, 0, 0, 0, 0, 0, 0, 10 + u16::from(n)].into()],
        node: NodeId([n; 32]),
        epoch: 1,
        previous: None,
    };
    network.replace_endpoints(1, vec![endpoint(1), endpoint(2)]).expect("valid endpoints");
    network
}

/// Parses the input as an overlay datagram, then routes, splits and reassembles its frame. The chunk at the header's
/// index is dropped to simulate loss.
fn fuzz_frame(input: &[u8]) -> bool {
    let Some((header, packet)) = ChunkHeader::parse(&Bytes::copy_from_slice(input)) else { return false };
    let Some((_, ethernet)) = netvirt::vnet::Vnet::parse(&packet) else { return false };
    let (network, sender) = (network(), NodeId([1; 32]));
    let origin = FrameOrigin { peer: sender, epoch: header.epoch, forwarded: header.forwarded };
    let _ = forward::decide_outbound(&network, sender, ethernet);
    let _ = forward::decide_inbound(&network, NodeId([2; 32]), origin, ethernet, ethernet.len());
    superframe::split_into_segments(&packet, 128);
    let (mut assembler, mut arrived) = (Assembler::default(), Vec::new());
    assembler.push(Duration::ZERO, header, packet.clone(), &mut arrived);
    let ranges = superframe::split(&packet, 128, false).unwrap_or_default();
    let chunks = u8::try_from(ranges.len()).expect("at most 255 chunks");
    for (index, range) in (0..chunks).zip(ranges).filter(|(index, _)| *index != header.index) {
        assembler.push(
            Duration::ZERO,
            ChunkHeader { index, chunk_count: chunks, ..header },
            packet.slice(range),
            &mut arrived,
        );
    }
    assembler.finish(&mut arrived);
    chunks > 0 && netvirt::frame::Frame::parse(ethernet).is_ok()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "reads the seeds")]
    fn every_target_accepts_its_seeds() {
        let seeds = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds");
        assert_eq!(fs::read_dir(&seeds).unwrap().count(), super::TARGETS.len());
        let mut refused = Vec::new();
        for (name, target) in super::TARGETS {
            let paths = fs::read_dir(seeds.join(name)).unwrap().map(|entry| entry.unwrap().path());
            refused.extend(paths.filter(|path| !target(&fs::read(path).unwrap())));
        }
        assert!(refused.is_empty(), "{refused:?}");
    }
}
