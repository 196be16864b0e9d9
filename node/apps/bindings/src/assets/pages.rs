//! Finds the file for a path, by `html_handling` and `not_found_handling`. All paths are decoded.

use std::collections::BTreeMap;

use smartnode_js_engine::worker::{Asset, HtmlHandling, NotFoundHandling};

const INDEX: &str = "/index.html";
const NOT_FOUND_PAGE: &str = "/404.html";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct File<'a> {
    pub name: &'a str,
    pub asset: &'a Asset,
}

#[derive(Debug)]
pub(super) struct Pages {
    files: BTreeMap<String, Asset>,
    html: HtmlHandling,
    not_found: NotFoundHandling,
    /// The directories that have a `404.html`, with a trailing slash. A parent precedes its children.
    error_directories: Vec<String>,
}

impl Pages {
    pub(super) fn new(files: BTreeMap<String, Asset>, html: HtmlHandling, not_found: NotFoundHandling) -> Self {
        let directories = files.keys().filter_map(|name| name.strip_suffix(NOT_FOUND_PAGE));
        let mut error_directories: Vec<String> = directories.map(|directory| format!("{directory}/")).collect();
        error_directories.sort();
        Pages { files, html, not_found, error_directories }
    }

    fn file(&self, name: &str) -> Option<File<'_>> {
        self.files.get_key_value(name).map(|(name, asset)| File { name, asset })
    }

    /// The file that a path refers to, and the one path at which that file is served.
    pub(super) fn find(&self, path: &str) -> Option<(File<'_>, String)> {
        let with_path = |file| {
            let short = self.short_path(file)?;
            (self.served_at(&short) == Some(file)).then_some((file, short))
        };
        if let Some(file) = self.served_at(path) {
            // A page keeps its extension if another file has its short path.
            return with_path(file).or_else(|| Some((file, path.to_owned())));
        }
        let directory = [INDEX, "/index", "/"].iter().find_map(|suffix| path.strip_suffix(suffix));
        let stem = directory.or_else(|| path.strip_suffix(".html")).unwrap_or(path);
        self.pages(stem, directory.is_some()).find_map(with_path)
    }

    fn served_at(&self, path: &str) -> Option<File<'_>> {
        self.file(path).or_else(|| {
            let mut pages = self.pages(path.strip_suffix('/').unwrap_or(path), path.ends_with('/'));
            pages.find(|page| self.short_path(*page).as_deref() == Some(path))
        })
    }

    /// Those of `STEM.html` and `STEM/index.html` that exist.
    fn pages(&self, stem: &str, prefers_index: bool) -> impl Iterator<Item = File<'_>> + use<'_> {
        let suffixes = if prefers_index { [INDEX, ".html"] } else { [".html", INDEX] };
        suffixes.map(|suffix| self.file(&format!("{stem}{suffix}"))).into_iter().flatten()
    }

    /// The path of an HTML page without its extension.
    fn short_path(&self, file: File<'_>) -> Option<String> {
        let directory = file.name.strip_suffix(INDEX);
        let stem = directory.or_else(|| file.name.strip_suffix(".html"))?;
        let has_slash = match self.html {
            HtmlHandling::None => return None,
            HtmlHandling::AutoTrailingSlash => directory.is_some(),
            HtmlHandling::ForceTrailingSlash => true,
            HtmlHandling::DropTrailingSlash => stem.is_empty(),
        };
        Some(if has_slash { format!("{stem}/") } else { stem.to_owned() })
    }

    /// The page for a path without a file, and whether it is an error page.
    pub(super) fn fallback(&self, path: &str) -> Option<(File<'_>, bool)> {
        match self.not_found {
            NotFoundHandling::None => None,
            NotFoundHandling::SinglePageApplication => Some((self.file(INDEX)?, false)),
            NotFoundHandling::NotFoundPage => self.error_page(path),
        }
    }

    /// The nearest `404.html`, in the form of [`Pages::fallback`].
    pub(super) fn error_page(&self, path: &str) -> Option<(File<'_>, bool)> {
        let nearest = self.error_directories.iter().rfind(|directory| path.starts_with(*directory))?;
        Some((self.file(&format!("{nearest}404.html"))?, true))
    }
}
