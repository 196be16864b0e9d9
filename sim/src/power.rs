//! Simulated host power. Every resource of a boot (disk handles, sockets) checks its supply before each operation, so
//! tasks of a crashed boot have no effect while they are being dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A host's power switch. Switching on or off invalidates all earlier supplies.
#[derive(Debug, Default)]
pub struct PowerSwitch {
    current: Arc<AtomicU64>,
}

impl PowerSwitch {
    /// Turns the power on for a new boot.
    pub fn on(&self) -> PowerSupply {
        let generation = self.current.fetch_add(1, Ordering::Relaxed) + 1;
        PowerSupply { current: self.current.clone(), generation }
    }

    pub fn off(&self) {
        self.current.fetch_add(1, Ordering::Relaxed);
    }
}

/// Power for one boot.
#[derive(Debug, Clone)]
pub struct PowerSupply {
    current: Arc<AtomicU64>,
    generation: u64,
}

impl PowerSupply {
    /// Whether this boot still has power.
    pub fn is_on(&self) -> bool {
        self.current.load(Ordering::Relaxed) == self.generation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supply_stays_off_after_reboot() {
        let switch = PowerSwitch::default();
        let first = switch.on();
        assert!(first.is_on());
        switch.off();
        assert!(!first.is_on());
        let second = switch.on();
        assert!(second.is_on() && !first.is_on());
    }
}
