//! Reads compose files of other projects: those of the reference parser, and public ones. They lie beside the
//! repository.
#![expect(clippy::disallowed_methods, reason = "this test reads files")]

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use smartnode_compose::files::Found;
use smartnode_compose::plan::plan;
use smartnode_compose::{Files, Project, Result, Wishes, find, load};

struct Disk;

impl Files for Disk {
    fn find(&self, path: &str) -> Option<Found> {
        let kind = std::fs::metadata(path).ok()?.file_type();
        Some(if kind.is_file() {
            Found::File
        } else if kind.is_dir() {
            Found::Folder
        } else {
            Found::Special
        })
    }

    fn read(&self, path: &str, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![];
        std::fs::File::open(path)?.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

fn resolved(file: &Path) -> Result<Project> {
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    let wishes = Wishes {
        files: vec![text(file)],
        here: text(file.parent().unwrap()),
        environment: [("HOME".to_owned(), "/nobody".to_owned())].into(),
        ..Wishes::default()
    };
    load(&Disk, find(&Disk, wishes)?)
}

/// The YAML files below a folder, sorted.
fn below(folder: &Path) -> Vec<PathBuf> {
    let (mut found, mut open) = (vec![], vec![folder.to_owned()]);
    while let Some(folder) = open.pop() {
        for entry in std::fs::read_dir(folder).unwrap().flatten() {
            match entry.path() {
                path if path.is_dir() => open.push(path),
                path if path.extension().is_some_and(|kind| kind == "yaml") => found.push(path),
                _ => {}
            }
        }
    }
    assert!(!found.is_empty(), "{} has no compose files", folder.display());
    found.sort();
    found
}

fn outside() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/compose")
}

#[test]
fn files_of_the_reference_parser_are_resolved_or_refused_for_their_cause() {
    let refused = [
        ("compose-depends-on-cycle.yaml", "in a circle"),
        // The services of this file depend on each other in spite of its name, and have no profiles.
        ("compose-depends-on-profile-no-cycle.yaml", "in a circle"),
        ("compose-depends-on-self.yaml", "in a circle"),
        ("compose-include-cycle.yaml", "in a circle"),
        ("testdata/empty.yaml", "says nothing"),
        ("extends/base.yaml", "neither an image nor a build"),
        ("include/dir/compose.yaml", "there is no file"),
        ("remote/cycle/compose-cycle.yaml", "not on this host"),
        ("remote/cycle/compose.yaml", "not on this host"),
        ("remote/nested/compose.yaml", "not on this host"),
    ];
    for file in below(&outside().join("spec/testdata")) {
        let cause = refused.iter().find(|(end, _)| file.ends_with(end)).map(|(_, cause)| cause);
        match (resolved(&file), cause) {
            (Ok(_), None) => {}
            (Ok(_), Some(cause)) => panic!("{} was to be refused: {cause}", file.display()),
            (Err(problem), cause) => {
                assert!(cause.is_some_and(|cause| problem.what.contains(cause)), "{}: {problem}", file.display());
            }
        }
    }
}

#[test]
fn public_files_have_a_plan_or_a_cause() {
    let refused = [
        ("elasticsearch-logstash-kibana", "there is no file"),
        ("nginx-flask-mongo", "there is no file"),
        ("portainer", "socket of Docker"),
        ("traefik-golang", "socket of Docker"),
    ];
    let files = below(&outside());
    for file in files.iter().filter(|file| !file.components().any(|part| part.as_os_str() == "spec")) {
        let project = resolved(file).unwrap_or_else(|problem| panic!("{}: {problem}", file.display()));
        let plan = plan(&Disk, &project).unwrap();
        assert_eq!(plan.services.len(), project.services().count());
        let told: Vec<String> = plan.refused().map(ToString::to_string).collect();
        let folder = file.parent().unwrap();
        match refused.iter().find(|(name, _)| folder.ends_with(name)) {
            Some((_, cause)) => assert!(told.iter().all(|told| told.contains(cause)) && !told.is_empty(), "{told:?}"),
            None => assert!(told.is_empty(), "{}: {told:?}", file.display()),
        }
    }
}
