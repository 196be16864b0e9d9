//! Two tenants use the same subnet in a chaos run, and each receives datagrams only from its own machines.

use std::collections::BTreeSet;

use fabric::testing::deadline;

use crate::soak::monitor::Contact;
use crate::soak::oracle::{Failure, Oracle};
use crate::soak::world::{World, retry};

/// The only service of the second tenant.
const SPY: &str = "spy";

pub(super) struct Isolation;

impl Oracle for Isolation {
    fn check(&mut self, world: &mut World) -> Vec<Failure> {
        let delivery = retry(deadline(), || verify_delivery(&world.monitor.received().contacts));
        let separation = verify_separation(&world.monitor.received().contacts);
        delivery.err().into_iter().chain(separation.err()).collect()
    }
}

/// Without traffic inside each tenant, the separation would prove nothing.
fn verify_delivery(contacts: &BTreeSet<Contact>) -> Result<(), Failure> {
    if contacts.contains(&Contact::new(SPY, SPY)) && contacts.contains(&Contact::new("single", "web")) {
        return Ok(());
    }
    Err(Failure::new("no traffic within a tenant", format!("{contacts:?}")))
}

fn verify_separation(contacts: &BTreeSet<Contact>) -> Result<(), Failure> {
    match contacts.iter().find(|it| (it.receiver == SPY) != (it.sender == SPY)) {
        Some(contact) => Err(Failure::new("traffic between tenants", format!("{contact:?}"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_traffic_and_traffic_between_tenants_are_reported() {
        let mut contacts = BTreeSet::from([Contact::new(SPY, SPY)]);
        assert!(verify_delivery(&contacts).is_err());
        contacts.insert(Contact::new("single", "web"));
        assert!(verify_delivery(&contacts).is_ok() && verify_separation(&contacts).is_ok());
        contacts.insert(Contact::new("single", SPY));
        assert!(verify_separation(&contacts).is_err());
    }
}
