//! Holds this crate's imports against the drawing in CONTRIBUTING.md.

use std::fs;
use std::path::Path;

/// The parts in each row of the drawing, from top to bottom.
fn layers() -> Vec<Vec<&'static str>> {
    let guide = include_str!("../../CONTRIBUTING.md");
    let (_, section) = guide.split_once("## The cluster\n\n").unwrap();
    let rows = section.lines().map_while(|line| line.strip_prefix("    "));
    let parts = rows.filter_map(|row| row.split("  ").next());
    parts.map(|row| row.split(" | ").collect()).collect()
}

/// The source of a module and its submodules, without tests.
fn source(module: &Path) -> String {
    let text = fs::read_to_string(module.with_extension("rs")).unwrap();
    let mut all = text.split("\nmod tests {").next().unwrap().to_owned();
    for entry in fs::read_dir(module).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_file() && !path.ends_with("tests.rs") {
            all += &source(&path.with_extension(""));
        }
    }
    all
}

#[test]
fn parts_import_only_from_lower_layers() {
    let (layers, src) = (layers(), Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    assert_eq!(layers.last().unwrap(), &["identity"]);
    for (depth, parts) in layers.iter().enumerate() {
        let forbidden = layers[..=depth].concat();
        for part in parts {
            for path in source(&src.join(part)).split("crate::").skip(1) {
                let names = match path.strip_prefix('{') {
                    Some(list) => list.split('}').next(),
                    None => path.split([':', ';']).next(),
                };
                for name in names.unwrap().split(", ").filter(|name| name != part) {
                    assert!(!forbidden.contains(&name), "{part} imports {name}");
                }
            }
        }
    }
}
