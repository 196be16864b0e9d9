//! The power of one host. Everything that a boot holds (disk handles, sockets) checks its supply before each operation,
//! so that no task of a crashed boot still has an effect while it is being dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The power switch of a host. Each flick, on or off, ends all earlier supplies.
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

    /// Turns the power off.
    pub fn off(&self) {
        self.current.fetch_add(1, Ordering::Relaxed);
    }
}

/// The power of one boot.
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
