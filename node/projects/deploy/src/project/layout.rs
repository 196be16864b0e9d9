//! Builds warnings for bind-mounted folders whose data is split across several volumes.

use std::collections::BTreeSet;

use fabric::model::VolumeMount;
use smartnode_api_types::types::Machine;
use smartnode_compose::plan::{Plan, Volume};
use smartnode_project::relative_path;

/// Finds a machine that mounts the volume's root, and returns `MACHINE:PATH`.
fn find_root_mount(machines: &[Machine], volume: &str, must_write: bool) -> Option<String> {
    machines.iter().find_map(|machine| {
        let mut mounts = machine.spec.volumes.iter().filter_map(|text| VolumeMount::parse(text));
        let mount = mounts.find(|it| it.source == volume && it.subpath.is_empty() && !(must_write && it.read_only))?;
        Some(format!("{}:{}", machine.name, mount.path))
    })
}

/// Explains each folder whose data is split across volumes, and how to merge them without losing files.
pub(crate) fn split_folder_notes(plan: &Plan, machines: &[Machine]) -> Vec<String> {
    let folders = plan.volumes.iter().filter(|volume| !volume.is_scratch());
    let mut folders: Vec<(&String, &Volume)> =
        folders.filter_map(|it| Some((it.folder.as_ref().or(it.filled_from.as_ref())?, it))).collect();
    // Sort outer folders first, then volumes with a writable mount. The first matching volume becomes the merge target.
    folders.sort_by_key(|(folder, it)| (folder.len(), find_root_mount(machines, &it.name, true).is_none()));
    let mut notes = BTreeSet::new();
    for (at, (folder, inner)) in folders.iter().enumerate() {
        let enclosing = folders[..at].iter().find_map(|(path, outer)| Some((relative_path(folder, path)?, outer)));
        let Some((subpath, outer)) = enclosing.filter(|(_, outer)| outer.name != inner.name) else { continue };
        let (from, into) = (&inner.name, &outer.name);
        let save = find_root_mount(machines, from, false).unwrap_or_else(|| "MACHINE:PATH".to_owned());
        let switch = format!("`smartnode down`, `smartnode volume delete {from}` and `smartnode up`");
        let advice = if inner.folder.is_none() || outer.folder.is_none() {
            "To share the data, mount the directories directly instead of through driver_opts".to_owned()
        } else {
            let rest = match find_root_mount(machines, into, true) {
                Some(root) => format!(
                    "copy the files you need with `smartnode machine cp -a DIR/. {root}/{subpath}`, and only then \
                     run {switch}"
                ),
                None => format!("then run {switch}, and copy back the files you need with `smartnode machine cp`"),
            };
            format!(
                "Both volumes may hold files that services wrote. To merge them, first save the files of {from} \
                 with `smartnode machine cp -a {save}/. DIR`, {rest}"
            )
        };
        notes
            .insert(format!("{folder} is split across volumes {into} and {from}, so files written to one do not appear in the other. {advice}"));
    }
    notes.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use smartnode_project::{Claims, Layout};

    use super::super::storage::tests::{plan_of, volumes_named};
    use super::*;

    fn plan_with_layout(mounts: &str, existing: &[&str], claimed: &[(&str, &str)]) -> Plan {
        let full_plan = plan_of(&format!("services: {{a: {{image: x, volumes: [{mounts}]}}}}"));
        let claim = |source: &str| Claims::from([("shop".to_owned(), [source.to_owned()].into())]);
        let claims = &claimed.iter().map(|(name, source)| ((*name).to_owned(), claim(source))).collect();
        let mut plan = full_plan.clone();
        Layout {
            full_plan: &full_plan,
            directory: "/shop",
            volumes: &volumes_named(existing),
            claims,
            in_use: &BTreeSet::new(),
        }
        .apply(&mut plan);
        plan
    }

    const NESTED: &str = "'./data:/d', './data/a/b:/b:ro', './database:/db'";

    #[test]
    fn a_nested_folder_is_a_subpath_of_the_outer_volume() {
        let plan = plan_with_layout(NESTED, &[], &[]);
        assert_eq!(
            plan.services[0].machine.volumes,
            ["shop-data:/d", "shop-data:/b:ro:subpath=a/b", "shop-database:/db"]
        );
        assert_eq!((plan.volumes.len(), split_folder_notes(&plan, &[]).len()), (2, 0));
        assert_eq!(
            plan_with_layout("'/tmp:/tmp', '/tmp/site:/site'", &[], &[]).volumes.len(),
            2,
            "/tmp is never copied"
        );
        let sized =
            plan_with_layout("'./a:/a', {type: bind, source: ./a/b, target: /b, x-size: 64m, x-copies: 1}", &[], &[]);
        assert_eq!((sized.volumes[0].wanted.size_bytes, sized.volumes[0].wanted.copies), (None, Some(1)));
    }

    #[test]
    fn a_volume_of_another_project_does_not_split_a_folder() {
        let mut plan = plan_of(&format!("services: {{a: {{image: x, volumes: [{NESTED}]}}}}"));
        let claim = Claims::from([("shop-data".to_owned(), ["./a/b".to_owned()].into())]);
        let (volumes, claims) = (&volumes_named(&["shop-data-a-b"]), &[("shop-data-a-b".to_owned(), claim)].into());
        Layout { full_plan: &plan.clone(), directory: "/shop", volumes, claims, in_use: &BTreeSet::new() }
            .apply(&mut plan);
        assert_eq!(plan.services[0].machine.volumes[1], "shop-data:/b:ro:subpath=a/b");
    }

    #[test]
    fn split_volumes_keep_their_data_and_are_explained() {
        let plan = plan_with_layout(NESTED, &["shop-data", "shop-data-a-b"], &[]);
        assert_eq!(plan.services[0].machine.volumes[1], "shop-data-a-b:/b:ro");
        assert!(split_folder_notes(&plan, &[])[0].contains("first save the files of shop-data-a-b"));
    }

    #[test]
    fn volumes_from_version_0_3_are_merged_before_one_is_deleted() {
        let mut plan = plan_of("services: {a: {image: x, volumes: ['./up:/a']}, b: {image: x, volumes: ['./up:/b']}}");
        let all_volumes = plan.volumes.clone();
        super::super::storage::keep_legacy_volumes(
            &mut plan,
            &all_volumes,
            &volumes_named(&["shop-a-from-up", "shop-b-from-up"]),
        );
        let note = &split_folder_notes(&plan, &[])[0];
        assert!(note.find("first save").unwrap() < note.find("volume delete shop-b-from-up").unwrap(), "{note}");
    }

    #[test]
    fn a_folder_keeps_its_data_when_the_outer_mount_is_removed() {
        let plan = plan_with_layout("'./data/a:/a', './data/a/b:/b'", &["shop-data"], &[("shop-data", "./data")]);
        assert_eq!(plan.services[0].machine.volumes, ["shop-data:/a:subpath=a", "shop-data:/b:subpath=a/b"]);
        let copied: Vec<_> = plan.volumes.iter().map(|it| (it.folder.as_deref(), it.subpath.as_str())).collect();
        assert_eq!(copied, [(Some("/shop/data/a"), "a")]);
    }
}
