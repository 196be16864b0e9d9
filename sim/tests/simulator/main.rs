//! The simulator as users run it: the binary, one process per seed.

mod debugging;
mod determinism;
mod guards;
mod mutants;
mod runs;
mod scenarios;
mod swarm;
