//! The example apps of `app init`. They are in `template/`, each with its tests.

/// Files of an example: names and contents.
pub type Files = &'static [(&'static str, &'static str)];

macro_rules! files {
    ($folder:literal: $($name:literal)*) => {
        &[$(($name, include_str!(concat!("../template/", $folder, $name)))),*]
    };
}

/// All examples with their names.
pub const EXAMPLES: [(&str, Files); 5] = [
    ("hello", files!("": "main.js" "main.test.js")),
    ("shortener", files!("shortener/": "main.js" "main.test.js")),
    ("chat", files!("chat/": "main.js" "main.test.js" "page.html")),
    ("proxy", files!("proxy/": "main.js" "main.test.js")),
    ("reporter", files!("reporter/": "main.js" "main.test.js")),
];

/// The files of an example; empty if there is no such example.
pub fn files(example: &str) -> Files {
    EXAMPLES.iter().find(|(name, _)| *name == example).map_or(&[], |(_, files)| *files)
}
