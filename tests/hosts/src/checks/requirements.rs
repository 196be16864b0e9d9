//! Commands on a host that lacks a package.

use crate::fixtures::ensure_node;
use crate::host::Host;

pub(super) fn missing_packages_are_named(host: &Host) {
    ensure_node(host);
    for (binary, kind, options, package) in
        [("mkfs.ext4", "volume", "--size 64MiB", "e2fsprogs"), ("nft", "network", "", "nftables")]
    {
        let restore = format!("[ ! -e {binary}.hidden -a ! -L {binary}.hidden ] || mv {binary}.hidden /sbin/{binary}");
        host.defer(&restore);
        host.run(&format!("mv /sbin/{binary} {binary}.hidden"));
        let create = format!("sn {kind} create needy {options}");
        let refused = host.try_run(&create);
        assert!(!refused.success && refused.stderr.contains(&format!("the {package} package")), "{refused:?}");
        host.run(&format!("{restore}; {create}; sn {kind} delete needy"));
    }
}
