//! Builds QEMU's command line.

use fabric::model::{DISK_FILE, Mac};
use serde_json::{Value, json};

use crate::cpu;
use crate::host::{MACHINE_TYPE, UEFI_FILES};
use crate::plan::{Hardware, Plan, VOLUMES};

pub(crate) const QMP_SOCKET: &str = "/run/qmp";
pub(crate) const AGENT_SOCKET: &str = "/run/agent";
pub(crate) const VNC_SOCKET: &str = "/run/screen";
/// The directory that the guest sees as its cloud-init seed disk.
pub(crate) const SEED_DIR: &str = "/run/seed";

/// The block node `file{number}` for a volume file. Bypasses the host's page cache, since the guest has its own.
/// The exception is btrfs, which stores a wrong checksum if the guest changes a page during a direct write.
pub(crate) fn file_node(number: usize, path: &str, read_only: bool) -> Value {
    json!({
        "driver": "file", "node-name": format!("file{number}"), "filename": path, "read-only": read_only,
        "cache": { "direct": !crate::disks::is_on_btrfs(path) }, "discard": "unmap",
    })
}

/// The block node `disk{number}`, which connects a device to a backing node.
pub(crate) fn disk_node(number: usize, backing: &str, read_only: bool) -> Value {
    json!({
        "driver": "raw", "node-name": format!("disk{number}"), "file": format!("{backing}{number}"),
        "read-only": read_only, "cache": { "direct": true }, "discard": "unmap",
    })
}

pub(crate) fn arguments(plan: &Plan) -> Vec<String> {
    let hardware = &plan.hardware;
    let flash =
        if hardware.uefi { format!(",pflash0=firmware,pflash1=disk{}", hardware.disks.len()) } else { String::new() };
    let mut options = vec![
        ("-machine", format!("{MACHINE_TYPE}{flash}")),
        ("-accel", if hardware.kvm { "kvm" } else { "tcg,thread=multi,tb-size=96" }.to_owned()),
        ("-cpu", cpu::argument(hardware)),
        ("-smp", hardware.cpus.to_string()),
        ("-m", (hardware.memory_bytes >> 20).to_string()),
        ("-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny".to_owned()),
        ("-qmp", format!("unix:{QMP_SOCKET},server=on,wait=off")),
        ("-display", format!("vnc=unix:{VNC_SOCKET}")),
        ("-chardev", "stdio,id=serial,signal=off".to_owned()),
        ("-serial", "chardev:serial".to_owned()),
        ("-chardev", format!("socket,id=agent,path={AGENT_SOCKET},server=on,wait=off")),
    ];
    options.extend(block_nodes(plan).into_iter().map(|node| ("-blockdev", node.to_string())));
    // The node creates and connects the tap devices.
    let taps = (0..hardware.cards.len())
        .map(|number| format!("tap,id=net{number},ifname=tap{number},script=no,downscript=no"));
    options.extend(taps.map(|tap| ("-netdev", tap)));
    options.extend(devices(hardware).into_iter().map(|device| ("-device", device)));
    let mut args = vec!["-nodefaults".to_owned(), "-no-user-config".to_owned()];
    args.extend(options.into_iter().flat_map(|(name, value)| [name.to_owned(), value]));
    if plan.arrival.is_some() {
        args.extend(["-incoming", "defer", "-S"].map(str::to_owned));
    }
    args
}

/// Builds the QEMU block nodes. During an incoming migration the disk files are still being copied, so null block
/// devices stand in for them.
fn block_nodes(plan: &Plan) -> Vec<Value> {
    let mut nodes = Vec::new();
    for (number, (path, read_only)) in plan.hardware.files().into_iter().enumerate() {
        nodes.extend(match &plan.arrival {
            None => [file_node(number, &format!("{VOLUMES}/{path}"), read_only), disk_node(number, "file", read_only)],
            Some(arrival) => {
                let (name, size) = (format!("void{number}"), arrival.sizes.get(number).copied().unwrap_or(0));
                let null_node = json!({ "driver": "null-co", "node-name": name, "size": size, "read-zeroes": true });
                [null_node, disk_node(number, "void", read_only)]
            }
        });
    }
    let read_only_file =
        |name: &str, path: &str| json!({ "driver": "file", "node-name": name, "filename": path, "read-only": true });
    nodes
        .push(json!({ "driver": "vvfat", "node-name": "seed", "dir": SEED_DIR, "label": "CIDATA", "read-only": true }));
    nodes.extend(plan.hardware.cd.then(|| read_only_file("cd", &format!("/{DISK_FILE}"))));
    nodes.extend(plan.hardware.uefi.then(|| read_only_file("firmware", UEFI_FILES[0])));
    nodes
}

/// Builds the `-device` arguments. Their order determines the device addresses, which must stay stable across boots.
/// NICs therefore precede disks, which may be added later.
fn devices(hardware: &Hardware) -> Vec<String> {
    let always = [
        "VGA",
        "qemu-xhci",
        "usb-tablet",
        "virtio-balloon-pci,free-page-reporting=on",
        "virtio-rng-pci",
        "virtio-serial-pci",
        "virtserialport,chardev=agent,name=org.qemu.guest_agent.0",
    ];
    let mut devices = always.map(str::to_owned).to_vec();
    for (number, nic) in hardware.cards.iter().enumerate() {
        let model = if hardware.virtio { format!("virtio-net-pci,host_mtu={}", nic.mtu) } else { "e1000e".to_owned() };
        devices.push(format!("{model},netdev=net{number},mac={},romfile=", Mac(nic.mac)));
    }
    // QEMU has no read-only SATA disks, so read-only disks use USB. They get a second USB controller, because the first
    // has too few ports.
    if !hardware.virtio && hardware.disks.iter().any(|disk| disk.read_only) {
        devices.push("qemu-xhci,id=usb-disks,p2=8,p3=8".to_owned());
    }
    for (number, disk) in hardware.disks.iter().enumerate() {
        let model = match (hardware.virtio, disk.read_only) {
            (true, _) => "virtio-blk-pci".to_owned(),
            (false, true) => "usb-storage,bus=usb-disks.0".to_owned(),
            (false, false) => format!("ide-hd,bus=ide.{number}"),
        };
        let boot_index = if number == 0 { ",bootindex=0" } else { "" };
        // `werror=report` passes a full volume to the guest as an I/O error, so it can be fixed from inside. QEMU's
        // default would pause the guest while it appears to be running.
        devices.push(format!("{model},drive=disk{number},serial={},werror=report{boot_index}", disk.serial));
    }
    devices.push(if hardware.virtio { "virtio-blk-pci,drive=seed" } else { "usb-storage,drive=seed" }.to_owned());
    devices.extend(hardware.cd.then(|| "ide-cd,bus=ide.5,drive=cd,bootindex=1".to_owned()));
    devices
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{IncomingMigration, sample};

    #[test]
    fn guest_discards_reach_the_disk_file() {
        for node in [file_node(0, "/disks/0/disk", false), disk_node(0, "file", false), disk_node(0, "void", false)] {
            assert_eq!(node["discard"], "unmap");
        }
    }

    #[test]
    fn incoming_guest_starts_paused_with_same_devices_and_no_volumes() {
        let booting = arguments(&sample());
        let arrival = Some(IncomingMigration { id: "1".into(), sizes: vec![1 << 30, 540_672] });
        let incoming = arguments(&Plan { arrival, ..sample() });
        let devices = |args: &[String]| -> Vec<String> {
            args.windows(2).filter(|pair| pair[0] == "-device").map(|pair| pair[1].clone()).collect()
        };
        assert_eq!(devices(&booting), devices(&incoming));
        assert!(booting.concat().contains("/disks/0/uefi.fd") && !booting.contains(&"-S".to_owned()));
        assert!(!incoming.concat().contains(VOLUMES) && incoming.contains(&"-S".to_owned()));
    }
}
