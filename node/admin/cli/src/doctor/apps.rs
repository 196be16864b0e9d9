//! `doctor` checks for the host requirements of apps. No I/O.

use std::path::PathBuf;

use super::Finding;

/// With 48-bit virtual addresses, x86-64 gives user space 47 bits. workerd's allocator assumes at least that.
const ADDRESS_BITS_MIN: u32 = 47;

pub(super) fn check_ca_bundle(bundles: &[PathBuf]) -> Finding {
    match bundles.first() {
        Some(path) => Finding::ok("ca-bundle", format!("found {}", path.display())),
        None => Finding::warning(
            "ca-bundle",
            "found no CA bundle, which apps and image pulls need for HTTPS",
            "install the ca-certificates package, and restart the daemon",
        ),
    }
}

/// `maps` is the text of `/proc/self/maps`. The kernel puts the stack at the top of the address space.
pub(super) fn check_address_space(maps: &str) -> Option<Finding> {
    let (start, _) = maps.lines().find(|line| line.ends_with("[stack]"))?.split_once('-')?;
    let bits = u64::BITS - u64::from_str_radix(start, 16).ok()?.leading_zeros();
    let message = format!("this kernel has {bits}-bit virtual addresses, but workerd needs 48 to run Workers projects");
    (bits < ADDRESS_BITS_MIN)
        .then(|| Finding::warning("workerd", message, "boot a kernel with CONFIG_ARM64_VA_BITS=48"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_ca_bundle_names_the_package() {
        assert!(check_ca_bundle(&[]).next.unwrap().contains("ca-certificates"));
        assert_eq!(check_ca_bundle(&["/etc/ssl/ca-bundle.pem".into()]).next, None);
    }

    #[test]
    fn small_address_space_is_reported() {
        let check = |start: &str| check_address_space(&format!("5500-5600 r-xp /bin/a\n{start}-0 rw-p   [stack]\n"));
        assert!(check("7fe4a1c000").unwrap().message.contains("39-bit"));
        assert_eq!((check("7ffd4a1c0000"), check("ffffe4a1c000")), (None, None));
    }
}
