//! The client command with which a follower releases a commit. Pure.

use smartnode_api_types::types::{Commit, GitDomain, GitPreviews, GitSettings};

/// The release of one commit. That of any branch but the followed one is a preview.
pub struct Release<'a> {
    pub source: &'a str,
    pub settings: &'a GitSettings,
    pub commit: &'a Commit,
    pub is_app: bool,
}

impl Release<'_> {
    fn is_preview(&self) -> bool {
        self.commit.branch != self.settings.branch
    }

    /// The arguments after the program's name. The command runs in the source's directory of the checkout. For a
    /// preview with secrets, it reads those from standard input. It reads variables from the API, since a branch's file
    /// could name another process's command line in `/proc`.
    pub fn arguments(&self) -> Vec<String> {
        let Release { source, settings, commit, is_app } = *self;
        // A writable directory may hold the service's data, so a commit deletes nothing in it.
        let fixed = match is_app {
            true => "app deploy --from-source --wait",
            false => "up --from-source --build --build-on=cluster --remove-orphans --sync=changes --wait",
        };
        let mut all: Vec<String> = fixed.split(' ').map(str::to_owned).collect();
        // Each value is joined to its flag, so that none can be read as a flag.
        all.push(format!("--{}={source}", if is_app { "name" } else { "project-name" }));
        all.push(format!("--commit={}", commit.id));
        all.push(format!("--commit-branch={}", commit.branch));
        all.push(format!("--commit-subject={}", commit.subject));
        all.extend(settings.stable_ms.map(|ms| format!("--stable-for={ms}ms")));
        if let Some(GitDomain { host, service, port }) = &settings.domain {
            let service = service.as_ref().filter(|_| !is_app).map(|key| format!("{key}=")).unwrap_or_default();
            let port = port.filter(|_| !is_app).map(|port| format!("={port}")).unwrap_or_default();
            all.push(format!("--domain={service}{host}{port}"));
        }
        all.extend(settings.health_path.as_ref().filter(|_| is_app).map(|path| format!("--health-path={path}")));
        all.extend((settings.db && is_app).then(|| "--db".to_owned()));
        // Without settings for previews, the empty domain fails the command.
        let previews = settings.previews.clone().unwrap_or_default();
        if self.is_preview() {
            let GitPreviews { domain, clone_volumes, secrets, .. } = &previews;
            all.extend([format!("--preview-of={source}"), format!("--preview-of-domain={domain}")]);
            all.extend(clone_volumes.then(|| "--preview-of-clones".to_owned()));
            all.extend(secrets.as_ref().map(|_| "--preview-of-secrets=-".to_owned()));
        }
        match is_app {
            true => all.push(format!("./{}", settings.files.first().map_or("", String::as_str))),
            // `./` keeps a file named `-` from meaning standard input.
            false => all.extend(settings.files.iter().map(|file| format!("--file=./{file}"))),
        }
        all
    }
}
