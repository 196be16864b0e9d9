mod checkouts;
mod decisions;
mod outcomes;
mod restarts;
