//! Checks the crates' imports against the drawings in CONTRIBUTING.md.

use std::fs;
use std::path::Path;

use crate::process::root;

/// The parts in each row of the drawing under a heading, from top to bottom.
fn layers(heading: &str) -> Vec<Vec<&'static str>> {
    let guide = include_str!("../../overlay-dp/CONTRIBUTING.md");
    let (_, section) = guide.split_once(&format!("## {heading}\n\n")).unwrap();
    let rows = section.lines().map_while(|line| line.strip_prefix("    "));
    let parts = rows.filter_map(|row| row.split("  ").next());
    parts.map(|row| row.split(" | ").collect()).collect()
}

/// The source of a module and its submodules, without tests and comments. `depth` is 1 for a part.
fn source(module: &Path, depth: usize) -> String {
    let text = fs::read_to_string(module.with_extension("rs"))
        .or_else(|_| fs::read_to_string(module.join("mod.rs")))
        .unwrap();
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    let code = String::from_iter(lines.filter(|line| !line.trim_start().starts_with("//")));
    let mut all = code.replace(&"super::".repeat(depth), "crate::");
    for entry in fs::read_dir(module).into_iter().flatten() {
        let child = entry.unwrap().path().with_extension("");
        if !child.ends_with("tests") && !child.ends_with("mod") {
            all += &source(&child, depth + 1);
        }
    }
    all
}

#[test]
fn parts_import_only_from_lower_layers() {
    for (heading, dir, lowest) in [
        (
            "The agent",
            "control-plane/agent",
            "disk | exchange | ifnames | nft | options | path_report | peer | process | report | steps | timer | udp_ports",
        ),
        ("The cluster", "control-plane/cluster", "identity"),
        ("Docker's driver", "runtimes/docker", "replacement | wire"),
        (
            "Swarm's commands",
            "runtimes/swarm",
            "address | docker_config | host_access | image | test_objects",
        ),
    ] {
        let (layers, src) = (
            layers(heading),
            root().join(format!("overlay-dp/crates/{dir}/src")),
        );
        assert!(layers.len() > 3, "{heading}");
        assert_eq!(layers.last().unwrap().join(" | "), lowest);
        for (depth, parts) in layers.iter().enumerate() {
            let forbidden = layers[..=depth].concat();
            for part in parts {
                for path in source(&src.join(part), 1).split("crate::").skip(1) {
                    let names = match path.strip_prefix('{') {
                        Some(list) => list.split('}').next(),
                        None => path
                            .split(|c: char| !c.is_alphanumeric() && c != '_')
                            .next(),
                    };
                    let names = names.unwrap().split(',').map(str::trim);
                    for name in names.filter(|name| name != part) {
                        assert!(!forbidden.contains(&name), "{dir}: {part} imports {name}");
                    }
                }
            }
        }
    }
}

#[test]
fn the_drawings_have_all_modules() {
    for (heading, dir) in [
        ("The agent", "control-plane/agent"),
        ("Swarm's commands", "runtimes/swarm"),
    ] {
        let drawn = layers(heading).concat();
        for entry in fs::read_dir(root().join(format!("overlay-dp/crates/{dir}/src"))).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let name = name.trim_end_matches(".rs");
            assert!(
                drawn.contains(&name) || ["lib", "samples"].contains(&name),
                "{name}"
            );
        }
    }
}

#[test]
fn the_data_plane_knows_neither_the_cluster_nor_a_runtime() {
    let dir = root().join("overlay-dp/crates/data-plane/dataplane");
    let mut all = fs::read_to_string(dir.join("Cargo.toml"))
        .unwrap()
        .replace('-', "_");
    for part in ["bpf", "datapath", "slowpath", "tables"] {
        all += &source(&dir.join("src").join(part), 1);
    }
    for name in [
        "overlay_agent",
        "overlay_api",
        "overlay_cluster",
        "overlay_docker",
        "overlay_kubernetes",
        "cluster_state",
        "leases::",
        "is_swarm",
    ] {
        assert!(!all.contains(name), "{name}");
    }
}
