//! Integration tests that run the simulator binary, one process per seed.

mod debugging;
mod delivery;
mod determinism;
mod guards;
mod mutants;
mod runs;
mod scenarios;
mod sites;
mod swarm;
mod volumes;
