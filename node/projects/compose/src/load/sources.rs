//! Finds the files and variables of a project: from flags, `COMPOSE_...` variables, `.env` and the usual file names.

use crate::error::{ComposeError, Result};
use crate::files::{self, Files};
use crate::variables::{Variables, dotenv};

/// File names to look for, the preferred one first.
const DEFAULT_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// Names of override files, which are merged over the main file.
const OVERRIDES: [&str; 4] =
    ["compose.override.yaml", "compose.override.yml", "docker-compose.override.yml", "docker-compose.override.yaml"];
/// Path by which standard input can be read as a file.
const STDIN: &str = "/dev/stdin";

/// The user's flags and environment.
#[derive(Debug, Clone, Default)]
pub struct LoadOptions {
    /// `--file`.
    pub files: Vec<String>,
    /// `--env-file`.
    pub env_files: Vec<String>,
    /// `--profile`.
    pub profiles: Vec<String>,
    /// `--project-name`.
    pub name: Option<String>,
    /// `--project-directory`.
    pub folder: Option<String>,
    /// Services that the user named.
    pub services: Vec<String>,
    /// Absolute working directory.
    pub cwd: String,
    /// The process environment.
    pub environment: Variables,
}

impl LoadOptions {
    /// Whether a project can be determined: by a flag, a variable, or a compose file in this folder or above.
    pub fn identifies_project(&self, disk: &dyn Files) -> bool {
        let is_set = |name| self.environment.get(name).is_some_and(|value| !value.is_empty());
        !self.files.is_empty()
            || self.name.is_some()
            || self.folder.is_some()
            || is_set("COMPOSE_FILE")
            || is_set(super::NAME_VARIABLE)
            || find_default_files(disk, &self.cwd).is_ok()
    }
}

/// The files, variables and flags that make up a project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sources {
    /// Compose files. Later ones override earlier ones.
    pub files: Vec<String>,
    /// The folder that relative paths start from.
    pub folder: String,
    /// The project name from a flag or variable. If `None`, it is derived from the files.
    pub name: Option<String>,
    /// Enabled profiles.
    pub profiles: Vec<String>,
    /// Services that the user named, which enables their profiles.
    pub services: Vec<String>,
    /// All variables, including those of `.env`.
    pub variables: Variables,
}

/// Finds the files and variables of a project.
///
/// # Errors
/// If there is no compose file, or an env file is missing or malformed.
pub fn find_sources(disk: &dyn Files, options: LoadOptions) -> Result<Sources> {
    let LoadOptions { files, env_files, profiles, name, folder, services, cwd, environment } = options;
    let folder = folder.map(|folder| files::join(&cwd, &folder));
    let mut variables = environment;
    let non_empty = |variables: &Variables, name: &str| variables.get(name).filter(|value| !value.is_empty()).cloned();
    let split_list = |text: Option<String>, by: &str| -> Vec<String> {
        text.iter()
            .flat_map(|text| text.split(by))
            .map(str::trim)
            .filter(|part| !part.is_empty())
            .map(str::to_owned)
            .collect()
    };
    let env_files =
        if env_files.is_empty() { split_list(non_empty(&variables, "COMPOSE_ENV_FILES"), ",") } else { env_files };
    let reads_dotenv = non_empty(&variables, "COMPOSE_DISABLE_ENV_FILE").is_none_or(|off| off == "false" || off == "0");
    let reads_dotenv = reads_dotenv && env_files.is_empty();
    let start = folder.clone().unwrap_or_else(|| cwd.clone());
    if reads_dotenv {
        load_dotenv(disk, &start, &mut variables)?;
    }
    load_env_files(disk, &env_files.iter().map(|path| files::join(&cwd, path)).collect::<Vec<_>>(), &mut variables)?;
    let separator = non_empty(&variables, "COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".into());
    let files = if files.is_empty() { split_list(non_empty(&variables, "COMPOSE_FILE"), &separator) } else { files };
    let files: Vec<String> = match files.is_empty() {
        true => find_default_files(disk, &start)?,
        false => {
            files.iter().map(|path| if path == "-" { STDIN.to_owned() } else { files::join(&cwd, path) }).collect()
        }
    };
    let file_folder =
        files.first().filter(|first| *first != STDIN).map_or(cwd, |first| files::parent_folder(first).to_owned());
    let folder = folder.unwrap_or(file_folder);
    if reads_dotenv && folder != start {
        load_dotenv(disk, &folder, &mut variables)?;
    }
    let name = name.or_else(|| non_empty(&variables, super::NAME_VARIABLE));
    if let Some(name) = name.as_ref().filter(|name| **name != normalize_name(name)) {
        let message =
            format!("invalid project name {name:?}: expected a-z, 0-9, - and _, starting with a letter or digit");
        return Err(ComposeError::new(message));
    }
    let profiles =
        if profiles.is_empty() { split_list(non_empty(&variables, "COMPOSE_PROFILES"), ",") } else { profiles };
    Ok(Sources { files, folder, name, profiles, services, variables })
}

/// The compose file in `start` or in the nearest folder above that has one, with its override file.
fn find_default_files(disk: &dyn Files, start: &str) -> Result<Vec<String>> {
    let mut folder = start;
    loop {
        let first_existing = |names: &[&str]| {
            names.iter().map(|name| files::join(folder, name)).find(|path| disk.kind_of(path).is_some())
        };
        if let Some(file) = first_existing(&DEFAULT_FILES) {
            return Ok([file].into_iter().chain(first_existing(&OVERRIDES)).collect());
        }
        if folder == "/" || folder == "." {
            return Err(ComposeError::new(format!(
                "{} not found in {start} or any parent directory",
                DEFAULT_FILES[0]
            ))
            .hint("specify the compose file with --file FILE"));
        }
        folder = files::parent_folder(folder);
    }
}

fn load_dotenv(disk: &dyn Files, folder: &str, variables: &mut Variables) -> Result<()> {
    let path = files::join(folder, ".env");
    if disk.kind_of(&path) == Some(files::FileKind::File) { load_env_files(disk, &[path], variables) } else { Ok(()) }
}

/// Adds variables from files unless they are set already. Later files override earlier ones.
fn load_env_files(disk: &dyn Files, paths: &[String], variables: &mut Variables) -> Result<()> {
    let mut all = Variables::new();
    for path in paths {
        let lookup = |name: &str| variables.get(name).or_else(|| all.get(name)).cloned();
        let own = dotenv::parse(path, &files::read_text(disk, path)?, &lookup)?;
        all.extend(own);
    }
    for (name, value) in all {
        variables.entry(name).or_insert(value);
    }
    Ok(())
}

/// Converts text, such as a folder name, to a valid project name.
pub(crate) fn normalize_name(text: &str) -> String {
    let is_allowed =
        |letter: &char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || matches!(letter, '-' | '_');
    let plain: String = text.to_lowercase().chars().filter(is_allowed).collect();
    let plain = plain.trim_start_matches(['-', '_']);
    if plain.is_empty() { "default".to_owned() } else { plain.to_owned() }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn disk(all: &[(&str, &str)]) -> BTreeMap<String, String> {
        all.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect()
    }

    fn options(environment: &[(&str, &str)]) -> LoadOptions {
        LoadOptions { cwd: "/p/sub".into(), environment: disk(environment), ..LoadOptions::default() }
    }

    #[test]
    fn nearest_default_file_is_loaded_with_override_and_dotenv() {
        let disk = disk(&[
            ("/p/docker-compose.yml", ""),
            ("/p/docker-compose.override.yml", ""),
            ("/p/.env", "A=file\nB=${A}b"),
        ]);
        let found = find_sources(&disk, options(&[("A", "shell")])).unwrap();
        assert_eq!(found.files, ["/p/docker-compose.yml", "/p/docker-compose.override.yml"]);
        assert_eq!(
            (found.folder.as_str(), found.variables["A"].as_str(), found.variables["B"].as_str()),
            ("/p", "shell", "shellb")
        );
        assert!(
            find_sources(&BTreeMap::new(), options(&[]))
                .unwrap_err()
                .message
                .contains("compose.yaml not found in /p/sub")
        );
        assert!(options(&[]).identifies_project(&disk) && !options(&[]).identifies_project(&BTreeMap::new()));
        assert!(options(&[("COMPOSE_PROJECT_NAME", "shop")]).identifies_project(&BTreeMap::new()));
    }

    #[test]
    fn compose_variables_replace_missing_flags() {
        let disk =
            disk(&[("/p/sub/.env", "COMPOSE_FILE=../a.yml:b.yml\nCOMPOSE_PROFILES=x, y\nCOMPOSE_PROJECT_NAME=shop")]);
        let found = find_sources(&disk, options(&[])).unwrap();
        assert_eq!((found.files, found.folder), (vec!["/p/a.yml".into(), "/p/sub/b.yml".into()], "/p".into()));
        assert_eq!((found.profiles, found.name.as_deref()), (vec!["x".into(), "y".into()], Some("shop")));
        let flags = LoadOptions { files: vec!["-".into()], name: Some("Shop".into()), ..options(&[]) };
        assert!(find_sources(&disk, flags).unwrap_err().message.contains("invalid project name"));
    }

    #[test]
    fn later_env_files_take_precedence() {
        let disk = disk(&[("/p/sub/a.env", "A=1\nB=1"), ("/p/sub/b.env", "A=2"), ("/p/sub/c.yaml", "")]);
        let flags = LoadOptions {
            files: vec!["c.yaml".into()],
            env_files: vec!["a.env".into(), "b.env".into()],
            ..options(&[])
        };
        let found = find_sources(&disk, flags).unwrap();
        assert_eq!([found.variables["A"].as_str(), found.variables["B"].as_str()], ["2", "1"]);
    }

    #[test]
    fn folder_names_are_normalized() {
        assert_eq!(["My App_1", "__x", "ä!"].map(normalize_name), ["myapp_1", "x", "default"]);
    }
}
