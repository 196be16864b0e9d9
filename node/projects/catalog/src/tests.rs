use fabric::KernelEntropy;

use super::*;

const ABOUT: &str = "x-catalog:\n  description: Wiki für alle\n  passwords: [key]\n";
const SERVICES: &str = "secrets:\n  key: {file: secrets/key}\nservices:\n  web:\n    image: wiki\n    secrets: [key]\n";

fn parse(compose: &str, others: &[&str]) -> Result<Entry, EntryError> {
    let others = others.iter().map(|path| EntryFile::new(path, b"A=1"));
    Entry::parse("wiki", others.chain([EntryFile::new("compose.yaml", compose.as_bytes())]).collect())
}

/// The error for a valid entry with one more line in its service.
fn error_with(line: &str) -> String {
    parse(&format!("{ABOUT}{SERVICES}    {line}\n"), &[]).expect_err(line).to_string()
}

fn record(mode: &str, size: usize, path: &str) -> String {
    format!("{mode} blob ab12 {size:>7}\t{path}\0")
}

#[test]
fn builtin_entries_have_health_checks_and_protection() {
    let entries = builtin();
    assert_eq!(entries.len(), 5);
    for entry in entries {
        let files = entry.instantiate(&KernelEntropy);
        let compose = String::from_utf8_lossy(&files[0].bytes);
        let has_data = compose.contains("\nvolumes:");
        assert!(compose.contains("    healthcheck:") && !entry.notes.is_empty(), "{}", entry.name);
        assert!(compose.contains(if has_data { "\nx-protect:\n  copies: 1" } else { "replicas: 2" }), "{}", entry.name);
        assert_eq!(files.iter().any(|file| file.is_private), has_data, "{}", entry.name);
    }
}

#[test]
fn each_project_gets_new_private_passwords() {
    let entry = builtin().into_iter().find(|entry| entry.name == "mariadb").unwrap();
    let mut files = [entry.instantiate(&KernelEntropy), entry.instantiate(&KernelEntropy)].concat();
    files.retain(|file| file.is_private);
    assert_eq!([&files[0].path, &files[1].path], ["secrets/password", "secrets/root-password"]);
    let passwords: std::collections::BTreeSet<&[u8]> = files.iter().map(|file| file.bytes.as_slice()).collect();
    assert!(passwords.len() == 4 && passwords.iter().all(|password| password.len() == 32));
}

#[test]
fn byte_order_marks_crlf_and_utf16_give_the_same_entry() {
    let text = format!("{ABOUT}  notes: |\n    Sign in\n    as admin.\n{SERVICES}");
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.as_bytes(), windows.as_bytes(), &utf16] {
        let entry = Entry::parse("wiki", vec![EntryFile::new("compose.yaml", bytes)]).unwrap();
        assert_eq!(
            [&entry.description, &entry.notes, &entry.images[0]],
            ["Wiki für alle", "Sign in as admin.", "wiki"]
        );
        let files = entry.instantiate(&KernelEntropy);
        assert!(files[0].bytes == bytes && files[2].path == "secrets/key");
    }
}

#[test]
fn unsafe_names_and_paths_are_rejected() {
    let compose = format!("{ABOUT}{SERVICES}");
    assert!(parse(&compose, &[".env", "site/.well-known/a.txt", "conf.d/logo@2x.png"]).is_ok());
    let long = "a".repeat(201);
    for path in ["../a", "a/../../b", "/a", "a//b", "./a", "a\\b", "-rf", "a\nb", ".git/config", "x/HEAD", &long] {
        assert!(matches!(parse(&compose, &[path]), Err(EntryError::Path(_))), "{path}");
    }
    for name in ["", "..", "-a", "Wiki", "a/b", &long] {
        assert!(matches!(Entry::parse(name, Vec::new()), Err(EntryError::Name(_))), "{name}");
    }
    for passwords in ["[../key]", "key", "[[key]]"] {
        let error = parse(&compose.replacen("[key]", passwords, 1), &[]).unwrap_err().to_string();
        assert!(error.starts_with("compose.yaml:3:") && error.contains("a list of"), "{error}");
    }
    assert!(parse(&compose, &["secrets/key"]).unwrap_err().to_string().contains("reserved"));
}

#[test]
fn references_to_files_outside_the_entry_are_rejected() {
    for line in [
        "volumes: ['~/.ssh:/keys:ro']",
        "volumes: ['../other:/other']",
        "volumes: ['/srv/data:/data']",
        "env_file: [{path: ../.env, required: false}]",
        "extends: {file: /srv/compose.yaml, service: web}",
    ] {
        assert!(error_with(line).contains("outside the entry"), "{line}: {}", error_with(line));
    }
    let secret = format!("{ABOUT}{}", SERVICES.replace("secrets/key", "/srv/key"));
    assert_eq!(parse(&secret, &[]), Err(EntryError::Outside("/srv/key".into())));
    let inside = format!("{ABOUT}{SERVICES}    volumes: ['./data:/data', '/etc/localtime:/etc/localtime:ro']\n");
    assert!(parse(&inside, &[]).is_ok());
}

#[test]
fn the_environment_cannot_change_a_path() {
    for line in [
        "volumes: ['${USER:+/etc/}./data:/data']",
        "volumes: [{type: bind, source: '${PWD:-.}/data', target: /data}]",
        "env_file: [{path: '${KUBECONFIG:-a.env}', required: false}]",
    ] {
        assert!(error_with(line).contains("variable in a path"), "{line}: {}", error_with(line));
    }
    let compose = format!("{ABOUT}{SERVICES}");
    let secret = compose.replace("secrets/key", "\"${KUBECONFIG:-secrets/key}\"");
    assert!(matches!(parse(&secret, &[]), Err(EntryError::VariablePath(_))));
    let dotenv = EntryFile::new(".env", b"COMPOSE_FILE=${OTHER:-compose.yaml}");
    let error = Entry::parse("wiki", vec![EntryFile::new("compose.yaml", compose.as_bytes()), dotenv]).unwrap_err();
    assert!(error.to_string().contains("COMPOSE_"), "{error}");
}

#[test]
fn entries_that_up_could_not_deploy_are_rejected() {
    assert!(error_with("privileged: true").contains("privileged"));
    assert!(error_with("build: .").contains("has a build"));
    assert!(error_with("hostname: ${HOST:?}").contains("HOST"));
    let error = |compose: String| parse(&compose, &[]).unwrap_err().to_string();
    assert!(error(SERVICES.to_owned()).contains("lacks x-catalog.description"));
    assert!(error(format!("x-catalog: {{description: a}}\n{SERVICES}")).contains("x-catalog.passwords"));
    assert!(error(format!("x-catalog: {{description: \"a\\e[2J\"}}\n{SERVICES}")).contains("expected description"));
}

#[test]
fn an_invalid_entry_affects_no_other() {
    let compose = format!("{ABOUT}{SERVICES}");
    let list = [
        record("100644", 5, "README.md"),
        record("100644", 5, "docs/index.md"),
        record("100644", 2 << 20, "large/compose.yaml"),
        record("100644", 5, "linked/compose.yaml"),
        record("120000", 5, "linked/site"),
        record("100644", 5, "wiki/.git/config"),
        record("100644", 5, "wiki/.smartnode-context"),
        record("100644", compose.len(), "wiki/compose.yaml"),
        record("100755", 2, "wiki/run"),
    ];
    let listing = || Listing::parse(list.concat().as_bytes()).unwrap();
    assert_eq!(listing().object_ids(), "ab12\nab12\n");
    let contents = format!("ab12 blob {}\n{compose}\nab12 blob 2\nls\n", compose.len());
    let entries = listing().entries(contents.as_bytes()).unwrap();
    assert_eq!(entries.keys().collect::<Vec<_>>(), ["large", "linked", "wiki"]);
    assert_eq!(entries["large"], Err(EntryError::TooLarge(1 << 20)));
    assert_eq!(entries["linked"], Err(EntryError::NotAFile("site".into())));
    let files = entries["wiki"].as_ref().unwrap().instantiate(&KernelEntropy);
    let paths: Vec<&str> = files.iter().map(|file| file.path.as_str()).collect();
    assert_eq!(paths, ["compose.yaml", "run", "secrets/.gitignore", "secrets/key"]);
    assert!(files[1].is_executable && files[1].bytes == b"ls");
    assert_eq!(listing().entries(&contents.as_bytes()[..contents.len() - 2]), Err(RepositoryError::Malformed));
}

#[test]
fn limits_of_a_repository_are_checked_before_its_content_is_read() {
    let parse = |count: usize, size: usize, path: &str| {
        let records = (0..count).map(|number| record("100644", size, &path.replace('#', &number.to_string())));
        Listing::parse(records.collect::<String>().as_bytes()).map(drop)
    };
    assert_eq!(parse(200, 1, "a#/compose.yaml"), Ok(()));
    assert_eq!(parse(201, 1, "a#/compose.yaml"), Err(RepositoryError::TooManyEntries(200)));
    assert_eq!(parse(17, 1 << 20, "a#/compose.yaml"), Err(RepositoryError::TooLarge(16 << 20)));
    assert_eq!(parse(10_001, 1, "a/#"), Err(RepositoryError::TooManyFiles(10_000)));
    assert_eq!(parse(1, 1, "compose.yaml"), Err(RepositoryError::Empty));
    let many = (0..101).map(|number| EntryFile::new(&number.to_string(), b"")).collect();
    assert_eq!(Entry::parse("wiki", many), Err(EntryError::TooManyFiles(100)));
}
