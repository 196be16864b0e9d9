//! Builds QEMU's `-cpu` argument.

use serde_json::Value;

use crate::plan::Hardware;

/// The baseline CPU: x86-64-v2 with AES. Built from feature flags, because QEMU's named CPU models are vendor-specific.
pub(crate) const BASELINE: &str = "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq,-svm,enforce";
/// Features that x86-64-v3 adds. QEMU and `/proc/cpuinfo` use the same names.
/// `xsaveopt` is not part of v3, but without it an emulated Linux guest hangs early in its boot.
const V3_FEATURES: [&str; 10] = ["abm", "avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe", "xsave", "xsaveopt"];
/// Features that a guest kernel uses against Meltdown, Spectre and MDS.
const MITIGATIONS: [&str; 9] =
    ["pcid", "spec-ctrl", "stibp", "ssbd", "md-clear", "ibpb", "amd-stibp", "amd-ssbd", "virt-ssbd"];
/// Hyper-V enlightenments that work with any CPU vendor and allow live migration.
const HYPER_V: &str =
    "hv-relaxed,hv-vapic,hv-spinlocks=0xfff,hv-vpindex,hv-runtime,hv-time,hv-synic,hv-stimer,hv-tlbflush,hv-ipi";

pub(crate) fn argument(hardware: &Hardware) -> String {
    let mut argument = if hardware.host_cpu { "host" } else { BASELINE }.to_owned();
    let v3 = V3_FEATURES.into_iter().filter(|_| hardware.x86_64_v3);
    for feature in v3.chain(hardware.mitigations.iter().map(String::as_str)) {
        argument += &format!(",+{feature}");
    }
    if hardware.windows && hardware.kvm {
        argument += &format!(",{HYPER_V}");
    }
    argument
}

/// Whether the `flags` line of `/proc/cpuinfo` covers x86-64-v3.
pub(crate) fn supports_v3(flags: &str) -> bool {
    V3_FEATURES.iter().all(|feature| flags.split(' ').any(|flag| flag == *feature))
}

/// The mitigation features in a response to QMP's `query-cpu-model-expansion`.
pub(crate) fn mitigations_in(response: &str) -> Vec<String> {
    let response: Value = serde_json::from_slice(response.as_bytes()).unwrap_or_default();
    let features = &response["return"]["model"]["props"];
    MITIGATIONS.into_iter().filter(|name| features[name] == true).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::sample;

    #[test]
    fn hardware_of_version_0_4_keeps_its_cpu_and_its_json() {
        let hardware = Hardware { kvm: true, ..sample().hardware };
        assert_eq!(argument(&hardware), BASELINE);
        assert_eq!(serde_json::json!(hardware).as_object().unwrap().len(), 9);
    }

    #[test]
    fn v3_and_supported_mitigations_are_added() {
        let response = r#"{"return": {"model": {"props": {"md-clear": true, "ssbd": false, "vmx": true}}}}"#;
        let hardware = Hardware { x86_64_v3: true, mitigations: mitigations_in(response), ..sample().hardware };
        let added = "+abm,+avx,+avx2,+bmi1,+bmi2,+f16c,+fma,+movbe,+xsave,+xsaveopt,+md-clear";
        assert_eq!(argument(&hardware), format!("{BASELINE},{added}"));
        assert!(supports_v3(&V3_FEATURES.join(" ")) && !supports_v3("avx f16c xsave"));
    }

    #[test]
    fn windows_gets_hyper_v_flags_only_with_kvm() {
        let emulated = Hardware { windows: true, ..sample().hardware };
        assert_eq!(argument(&emulated), BASELINE);
        assert_eq!(argument(&Hardware { kvm: true, host_cpu: true, ..emulated }), format!("host,{HYPER_V}"));
    }

    #[test]
    fn a_migrating_guest_keeps_its_mitigations_if_the_destination_has_them() {
        let with = |names: &[&str]| Hardware {
            mitigations: names.iter().map(|name| (*name).to_owned()).collect(),
            ..sample().hardware
        };
        for (source, is_live) in [(with(&[]), true), (with(&["ssbd"]), true), (with(&["ssbd", "md-clear"]), false)] {
            let mut destination = with(&["pcid", "ssbd"]);
            destination.limit_mitigations_to(&source);
            assert_eq!(destination == source, is_live);
        }
    }
}
