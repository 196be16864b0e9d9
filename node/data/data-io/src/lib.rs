//! File and stream primitives that images, volumes and backups share: free disk space, file trees and block streams.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unreachable_pub, unused_imports, reason = "omits node modules"))]

pub mod os;
pub mod space;
pub mod stream;
pub mod tree;
pub mod zeros;
