//! Reads and builds Cloudflare Workers projects.
