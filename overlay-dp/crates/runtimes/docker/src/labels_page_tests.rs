//! Checks the manual's list of labels and options against the code.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use overlay_core::model::INGRESS_LABEL;
use overlay_core::policy::labels::PREFIX;

use crate::installation::PLAN_LABEL;

/// The values of the string constants in the files below `path`.
fn constants(path: &Path) -> Vec<String> {
    if let Ok(entries) = path.read_dir() {
        return entries
            .flat_map(|entry| constants(&entry.unwrap().path()))
            .collect();
    }
    let source = fs::read_to_string(path).unwrap();
    source
        .lines()
        .filter_map(|line| line.split_once(": &str = \""))
        .map(|(_, value)| value.to_owned())
        .collect()
}

/// The word after our prefix.
fn stem(key: &str) -> Option<&str> {
    key.strip_prefix("overlay-dp.")?
        .split(['.', '=', '"'])
        .next()
}

#[test]
fn the_page_has_exactly_the_keys_that_users_set() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let constants = constants(&root.join("src"));
    let keys = constants
        .iter()
        .map(String::as_str)
        .filter(|key| !key.starts_with(PLAN_LABEL))
        .chain([INGRESS_LABEL, PREFIX]);
    let page = fs::read_to_string(root.join("../../../docs/labels.md")).unwrap();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `"));
    assert_eq!(
        BTreeSet::from_iter(rows.filter_map(stem)),
        keys.filter_map(stem).collect()
    );
}
