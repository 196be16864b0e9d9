//! Predicts what each kind of failure would cost a unit, and reports declarations that do not hold.
//!
//! A prediction is never better than the real outcome, so doubtful cases count as failures. `observe` collects the
//! facts; the other decisions are pure.
//!
//! | subject | module |
//! |---|---|
//! | the loss of a node or zone, according to the scheduler | `outages` |
//! | backups and standbys; the loss of the site, and deletions | `recovery` |
//! | the nodes that store backup directories | `directories` |
//! | the commands that close the gaps | `remedies` |
//! | the worst case of each kind of failure, and the gaps | `findings`, `prediction` |
//! | declarations that do not hold, and their alerts | `violations`, `monitor` |

mod api;
mod directories;
mod facts;
mod findings;
mod monitor;
mod observe;
mod outages;
mod prediction;
mod recovery;
mod remedies;
#[cfg(test)]
mod tests;
mod violations;

pub(crate) use self::api::routes;
pub(crate) use self::monitor::run;
