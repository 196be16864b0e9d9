//! Translates the build of a compose service into a build in the cluster.

use std::path::PathBuf;

use smartnode_api_types::types::{BuildImage, BuildLimits};
use smartnode_compose::plan::{self, Build};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::build::LocalBuild;

fn unsupported(what: &str) -> CliError {
    CliError::new(Exit::Usage, format!("builds in the cluster do not support {what}"))
        .hint("build on this host, with buildah, podman or docker: smartnode up --build --build-on local")
}

fn pair(text: &str) -> (String, String) {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    (name.to_owned(), value.to_owned())
}

/// Fails if the build needs anything from this host besides its files.
pub(super) fn translate(project: &str, build: &Build) -> Result<LocalBuild> {
    let context = PathBuf::from(&build.context);
    if !context.is_absolute() {
        return Err(unsupported("a remote context"));
    }
    let plan::BuildLimits { cpu_millis, memory_bytes, disk_bytes, timeout_ms } = build.limits;
    let mut request = BuildImage {
        dockerfile_inline: Some(build.dockerfile_inline.clone()).filter(|text| !text.is_empty()),
        project: Some(project.to_owned()),
        limits: BuildLimits { cpu_millis, memory_bytes, disk_bytes, timeout_ms },
        ..BuildImage::default()
    };
    let mut arguments = build.arguments.iter().map(String::as_str);
    while let Some(flag) = arguments.next() {
        let value = if matches!(flag, "--no-cache" | "--pull") { "" } else { arguments.next().unwrap_or_default() };
        match (flag, value) {
            ("--no-cache", _) => request.no_cache = true,
            ("--pull", _) => request.pull = true,
            ("--build-arg", _) => request.args.extend([pair(value)]),
            ("--label", _) => request.labels.extend([pair(value)]),
            ("--target", _) => request.target = Some(value.to_owned()),
            ("--platform", _) => request.platform = Some(value.to_owned()),
            ("--add-host", _) => request.hosts.push(value.to_owned()),
            // These do not change the image.
            ("--cache-from", _) | ("--network", "default" | "host") => {}
            ("--build-context", _) => return Err(unsupported("`additional_contexts`")),
            ("--secret", _) => return Err(unsupported("`secrets`")),
            _ => return Err(unsupported(&format!("`{}: {value}`", flag.trim_start_matches('-').replace('-', "_")))),
        }
    }
    let dockerfile = request.dockerfile_inline.is_none().then(|| context.join(&build.dockerfile));
    Ok(LocalBuild { image: build.image.clone(), context, dockerfile, request, is_deployed: true })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn translated(arguments: &str) -> Result<LocalBuild> {
        let build = Build {
            service: "web".to_owned(),
            image: "shop-web".to_owned(),
            pulled: None,
            context: "/shop".to_owned(),
            dockerfile: "Dockerfile".to_owned(),
            dockerfile_inline: String::new(),
            arguments: arguments.split(' ').map(str::to_owned).collect(),
            limits: plan::BuildLimits { timeout_ms: Some(5_000), ..Default::default() },
        };
        translate("shop", &build)
    }

    #[test]
    fn options_become_fields_and_host_credentials_are_refused() {
        let request = translated("--build-arg A=b=c --no-cache --network host --target app").unwrap().request;
        let expected = json!({
            "chunks": [], "args": { "A": "b=c" }, "target": "app", "no_cache": true, "project": "shop",
            "limits": { "timeout_ms": 5_000 },
        });
        assert_eq!(json!(request), expected);
        for (arguments, key) in [("--ssh default", "ssh"), ("--secret id=a", "secrets"), ("--network none", "network")]
        {
            assert!(translated(arguments).is_err_and(|error| error.cause.contains(key)), "{arguments}");
        }
    }
}
