//! Reads third-party compose files: the reference parser's test data and public projects. They are stored next to the
//! repository.
#![expect(clippy::disallowed_methods, reason = "this test reads files")]

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use smartnode_compose::files::FileKind;
use smartnode_compose::plan::plan;
use smartnode_compose::{Files, LoadOptions, Project, Result, find_sources, load};

struct Disk;

impl Files for Disk {
    fn kind_of(&self, path: &str) -> Option<FileKind> {
        let kind = std::fs::metadata(path).ok()?.file_type();
        Some(if kind.is_file() {
            FileKind::File
        } else if kind.is_dir() {
            FileKind::Folder
        } else {
            FileKind::Special
        })
    }

    fn read(&self, path: &str, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![];
        std::fs::File::open(path)?.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

fn resolve_file(file: &Path) -> Result<Project> {
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    let options = LoadOptions {
        files: vec![text(file)],
        cwd: text(file.parent().unwrap()),
        environment: [("HOME".to_owned(), "/nobody".to_owned())].into(),
        ..LoadOptions::default()
    };
    load(&Disk, find_sources(&Disk, options)?)
}

/// The YAML files below a folder, sorted.
fn yaml_files(folder: &Path) -> Vec<PathBuf> {
    let (mut found, mut pending) = (vec![], vec![folder.to_owned()]);
    while let Some(folder) = pending.pop() {
        for entry in std::fs::read_dir(folder).unwrap().flatten() {
            match entry.path() {
                path if path.is_dir() => pending.push(path),
                path if path.extension().is_some_and(|kind| kind == "yaml") => found.push(path),
                _ => {}
            }
        }
    }
    assert!(!found.is_empty(), "{} has no compose files", folder.display());
    found.sort();
    found
}

fn corpus_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../../shared/compose")
}

#[test]
#[ignore = "needs ../shared/compose"]
fn reference_parser_files_resolve_or_fail_as_expected() {
    let refused = [
        ("compose-depends-on-cycle.yaml", "dependency cycle"),
        // Despite the file's name, its services form a cycle and have no profiles.
        ("compose-depends-on-profile-no-cycle.yaml", "dependency cycle"),
        ("compose-depends-on-self.yaml", "dependency cycle"),
        ("compose-include-cycle.yaml", "circular include"),
        ("testdata/empty.yaml", "empty compose file"),
        ("extends/base.yaml", "neither `image` nor `build`"),
        ("include/dir/compose.yaml", "not found"),
        ("remote/cycle/compose-cycle.yaml", "use a local copy"),
        ("remote/cycle/compose.yaml", "use a local copy"),
        ("remote/nested/compose.yaml", "use a local copy"),
    ];
    for file in yaml_files(&corpus_dir().join("spec/testdata")) {
        let cause = refused.iter().find(|(end, _)| file.ends_with(end)).map(|(_, cause)| cause);
        match (resolve_file(&file), cause) {
            (Ok(_), None) => {}
            (Ok(_), Some(cause)) => panic!("{} was to be refused: {cause}", file.display()),
            (Err(problem), cause) => {
                assert!(cause.is_some_and(|cause| problem.message.contains(cause)), "{}: {problem}", file.display());
            }
        }
    }
}

#[test]
#[ignore = "needs ../shared/compose"]
fn public_files_are_planned_or_fail_as_expected() {
    let refused = [
        ("elasticsearch-logstash-kibana", "not found"),
        ("nginx-flask-mongo", "not found"),
        ("portainer", "Docker socket"),
        ("traefik-golang", "Docker socket"),
    ];
    let files = yaml_files(&corpus_dir());
    for file in files.iter().filter(|file| !file.components().any(|part| part.as_os_str() == "spec")) {
        let project = resolve_file(file).unwrap_or_else(|problem| panic!("{}: {problem}", file.display()));
        let plan = plan(&Disk, &project).unwrap();
        assert_eq!(plan.services.len(), project.services().count());
        let error: Vec<String> = plan.errors().map(ToString::to_string).collect();
        let folder = file.parent().unwrap();
        match refused.iter().find(|(name, _)| folder.ends_with(name)) {
            Some((_, cause)) => {
                assert!(error.iter().all(|error| error.contains(cause)) && !error.is_empty(), "{error:?}")
            }
            None => assert!(error.is_empty(), "{}: {error:?}", file.display()),
        }
    }
}
