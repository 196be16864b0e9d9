//! Configures and supervises workerd for one app.
