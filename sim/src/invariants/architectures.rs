//! Invariant I41: a machine is placed only on nodes for whose architecture its image has a variant, and runs that one.

use fabric::Digest;
use fabric::model::MachineRecord;

/// The images of the workload, each with the architectures that the registry has.
pub const VARIANTS: [(&str, &str); 3] = [("both", "amd64"), ("both", "arm64"), ("x86", "amd64")];

pub fn digest(image: &str, architecture: &str) -> Digest {
    Digest::of(format!("{image} {architecture}").as_bytes())
}

/// Checks a machine that is placed on a host of this architecture. `launched` is the content that it runs there.
pub fn check(machine: &MachineRecord, architecture: &str, launched: Option<Digest>) -> Option<String> {
    let (name, image) = (&machine.name, machine.spec.image.as_str());
    if !VARIANTS.contains(&(image, architecture)) {
        return Some(format!("I41: machine {name} is on an {architecture} node, which cannot run its image"));
    }
    (launched? != digest(image, architecture)).then(|| format!("I41: machine {name} runs another node's variant"))
}
