//! Tests with images that e2fsprogs creates.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Device, ImageFile, pack};

/// The features of new volumes.
const CURRENT: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,\
                       large_file,huge_file,dir_nlink,extra_isize,metadata_csum";

struct Fixture {
    root: tempfile::TempDir,
    image: PathBuf,
}

/// Has many extents, since its data alternates with holes.
fn write_fragmented(path: &Path) {
    let file = fs::File::create(path).unwrap();
    (0..600u64).for_each(|part| file.write_all_at(&part.to_le_bytes().map(|byte| !byte), part * 8_192).unwrap());
}

impl Fixture {
    fn new(options: &[&str]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let (source, image) = (root.path().join("source"), root.path().join("image"));
        fs::create_dir_all(source.join("dir/many")).unwrap();
        fs::write(source.join("dir/note"), "old").unwrap();
        write_fragmented(&source.join("dir/fragmented"));
        (0..600).for_each(|n| fs::write(source.join(format!("dir/many/{n:030}")), "").unwrap());
        fs::hard_link(source.join("dir/note"), source.join("dir/same")).unwrap();
        let long = format!("{}dir/note", "./".repeat(40));
        for (name, target) in
            [("absolute", "/dir"), ("host", "../../etc/passwd"), ("loop", "loop"), ("long", long.as_str())]
        {
            symlink(target, source.join(name)).unwrap();
        }
        let mut mkfs = Command::new(fabric::find_binary("mkfs.ext4"));
        mkfs.args(["-q", "-b", "4096", "-E", "nodiscard"]).args(options).arg("-d").arg(source).arg(&image).arg("80M");
        assert!(mkfs.output().unwrap().status.success(), "{options:?}");
        Fixture { root, image }
    }

    /// Runs commands of `debugfs`, and returns the last line of its output.
    fn debugfs(&self, commands: &str) -> String {
        fs::write(self.root.path().join("commands"), format!("{commands}\n")).unwrap();
        let mut debugfs = Command::new(fabric::find_binary("debugfs"));
        let output = debugfs.current_dir(self.root.path()).args(["-w", "-f", "commands", "image"]).output().unwrap();
        String::from_utf8(output.stdout).unwrap().lines().last().unwrap().to_owned()
    }

    /// The content or link target of each entry.
    fn read(&self, path: &str, follow: bool) -> io::Result<BTreeMap<String, Vec<u8>>> {
        let (mut archive, mut found) = (Vec::new(), BTreeMap::new());
        pack(&mut ImageFile::open(&self.image)?, (path, follow), &mut archive, &|| false)?;
        for entry in tar::Archive::new(archive.as_slice()).entries()? {
            let mut entry = entry?;
            let mut content = entry.link_name_bytes().unwrap_or_default().into_owned();
            entry.read_to_end(&mut content)?;
            found.insert(entry.path()?.display().to_string(), content);
        }
        Ok(found)
    }

    fn content(&self, path: &str) -> Vec<u8> {
        self.read(path, true).unwrap().into_values().next().unwrap()
    }
}

#[test]
fn files_are_read_from_all_layouts_of_volumes() {
    // The host's defaults, as before version 0.5; a volume that has grown a lot; and files without extents.
    let grown =
        ["-O", "meta_bg,64bit,^resize_inode,^flex_bg,^has_journal", "-g", "256", "-N", "640", "-E", "desc_size=256"];
    for options in [&["-I", "256", "-O", CURRENT][..], &[], &grown, &["-O", "^extent,^64bit"]] {
        let fixture = Fixture::new(options);
        let found = fixture.read("/dir", false).unwrap();
        assert_eq!(found.len(), 605, "{options:?}");
        assert!(found["dir/fragmented"] == fs::read(fixture.root.path().join("source/dir/fragmented")).unwrap());
        let linked = [found["dir/note"].as_slice(), found["dir/same"].as_slice()];
        assert!(matches!(linked, [b"old", b"dir/note"] | [b"dir/same", b"old"]), "{linked:?}");
    }
}

#[test]
fn paths_resolve_only_within_the_image() {
    let fixture = Fixture::new(&["-O", CURRENT]);
    for path in ["/absolute/note", "/../dir/many/../note", "/long"] {
        assert_eq!(fixture.content(path), b"old", "{path}");
    }
    assert_eq!(fixture.read("/absolute", false).unwrap()["absolute"], b"/dir");
    assert!(fixture.read("/absolute/", false).unwrap().contains_key("absolute/note"));
    assert!(fixture.read("/dir/.", false).unwrap().contains_key("note"));
    assert_eq!(fixture.read("/host", true).unwrap_err().kind(), io::ErrorKind::NotFound);
    assert_eq!(fixture.read("/dir/note/", false).unwrap_err().kind(), io::ErrorKind::NotADirectory);
    assert!(fixture.read("/loop", true).unwrap_err().to_string().contains("too many levels"));
    fixture.debugfs("mkdir /cycle\nlink /cycle /cycle/again");
    assert!(fixture.read("/cycle", false).unwrap_err().to_string().contains("depth"));
    assert!(pack(&mut ImageFile::open(&fixture.image).unwrap(), ("/", false), io::sink(), &|| true).is_err());
}

#[test]
fn preallocated_blocks_read_as_zeros() {
    let fixture = Fixture::new(&["-O", CURRENT]);
    let mapped = fixture.debugfs("fallocate /dir/note 1 2\nsif /dir/note size 12288\nbmap /dir/note 1");
    let block: u64 = mapped.strip_suffix(" (uninit)").unwrap().parse().unwrap();
    fs::OpenOptions::new().write(true).open(&fixture.image).unwrap().write_all_at(b"deleted", block * 4_096).unwrap();
    assert!(fixture.content("/dir/note") == [b"old".as_slice(), &[0; 12_285]].concat());
}

#[test]
fn only_committed_transactions_are_replayed() {
    for (open, last, expected) in [
        ("journal_open -c", "-b BLOCK -c lost", b"new"),
        ("journal_open", "-b BLOCK -c lost", b"new"),
        ("journal_open -c", "-r BLOCK", b"old"),
    ] {
        let fixture = Fixture::new(&["-O", CURRENT]);
        for name in ["new", "lost"] {
            fs::write(fixture.root.path().join(name), format!("{name:4096}")).unwrap();
        }
        let commands = format!("{open}\njournal_write -b BLOCK new\njournal_write {last}\njournal_close");
        fixture.debugfs(&commands.replace("BLOCK", &fixture.debugfs("bmap /dir/note 0")));
        assert_eq!(fixture.content("/dir/note"), expected, "{commands}");
    }
}

/// Changes a few bytes of the blocks that it reads.
struct CorruptDevice {
    image: ImageFile,
    seed: u64,
}

impl Device for CorruptDevice {
    fn size_bytes(&self) -> u64 {
        self.image.size_bytes()
    }

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.image.read_at(offset, buffer)?;
        let noise = blake3::hash(&(offset + self.seed).to_le_bytes());
        for [high, low, value, choice] in noise.as_bytes().as_chunks::<4>().0.iter().copied() {
            let at = usize::from(u16::from_be_bytes([high, low])) % (16usize << (choice % 9));
            buffer[at] = if choice > 200 { value } else { buffer[at] };
        }
        Ok(())
    }
}

#[test]
fn corrupt_images_cause_no_panic_or_endless_loop() {
    let (fixture, mut output) = (Fixture::new(&["-O", CURRENT]), vec![0u8; 64 << 10]);
    for seed in 0..500 {
        let mut device = CorruptDevice { image: ImageFile::open(&fixture.image).unwrap(), seed };
        let path = ["/", "/dir/fragmented", "/long", "/dir/many"][seed as usize % 4];
        let _ = pack(&mut device, (path, true), output.as_mut_slice(), &|| false);
    }
}
