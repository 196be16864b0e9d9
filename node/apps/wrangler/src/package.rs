//! Reads `package.json` to find the project's framework and build script.

use std::path::Path;

use serde_json::Value;

use crate::files;

const BYTES_MAX: u64 = 1 << 20;
/// Writes a resolved wrangler file during the build. The project's own file is only its input.
const VITE_PLUGIN: &str = "@cloudflare/vite-plugin";
const OPEN_NEXT: &str = "@opennextjs/cloudflare";
/// Packages whose build script produces the files to deploy.
const FRAMEWORKS: &str = "@angular/cli @builder.io/qwik-city @docusaurus/core @react-router/dev @remix-run/dev \
    @solidjs/start @sveltejs/kit astro gatsby next nitropack nuxt react-scripts vite vitepress";

#[derive(Debug, Clone, Default)]
pub(crate) struct Package(Value);

impl Package {
    /// Empty if the file is missing or invalid. The tools that need it report that.
    pub(crate) fn read(folder: &Path) -> Self {
        let text = files::read_text(&folder.join("package.json"), BYTES_MAX).unwrap_or_default();
        Package(serde_json::from_str(&text).unwrap_or_default())
    }

    pub(crate) fn depends_on(&self, name: &str) -> bool {
        ["dependencies", "devDependencies"].iter().any(|list| self.0[list].get(name).is_some())
    }

    pub(crate) fn generates_config(&self) -> bool {
        self.depends_on(VITE_PLUGIN)
    }

    pub(crate) fn framework(&self) -> Option<&'static str> {
        [VITE_PLUGIN, OPEN_NEXT].into_iter().chain(FRAMEWORKS.split(' ')).find(|name| self.depends_on(name))
    }

    pub(crate) fn build_command(&self) -> Option<&'static str> {
        if self.depends_on(OPEN_NEXT) {
            Some("opennextjs-cloudflare build")
        } else if self.0["scripts"]["build"].is_string() {
            Some("npm run build")
        } else {
            self.generates_config().then_some("vite build")
        }
    }
}
