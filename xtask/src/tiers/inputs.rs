//! The files that a tier's result depends on.

use std::fs;
use std::io::ErrorKind;
use std::process::Command;

use anyhow::{Context as _, Result};
use sha2::{Digest as _, Sha256};

use crate::process::{git, output, root};

/// Files that only some tiers depend on. Any other file is an input of all tiers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Area {
    /// What no lab reads: the manual's sentences, the libraries' tests, and the code that selects tiers.
    NoLab,
    /// The end-to-end tests, and the manual's examples, which they follow.
    EndToEnd,
    /// The benchmarks.
    Benchmarks,
    /// The Kubernetes lab.
    Kubernetes,
    /// The steps on whole machines.
    Machines,
}

/// The beginnings of paths, and their areas. The first match counts.
const AREAS: [(&str, Option<Area>); 16] = [
    (".ci/nextest.toml", Some(Area::EndToEnd)),
    (".ci/", Some(Area::NoLab)),
    (".github/", Some(Area::NoLab)),
    ("benches/", Some(Area::Benchmarks)),
    ("overlay-dp/crates/fuzz/", Some(Area::NoLab)),
    // The guests of the slow tests run these too.
    (
        "overlay-dp/crates/data-plane/xsk/tests/",
        Some(Area::EndToEnd),
    ),
    ("overlay-dp/dist/debian/changelog", Some(Area::NoLab)),
    ("overlay-dp/docs/", Some(Area::NoLab)),
    ("tests/kubernetes/", Some(Area::Kubernetes)),
    ("tests/support/", None),
    ("tests/", Some(Area::EndToEnd)),
    ("xtask/src/kubernetes", Some(Area::Kubernetes)),
    ("xtask/src/machines", Some(Area::Machines)),
    ("xtask/src/test", Some(Area::EndToEnd)),
    ("xtask/src/tiers/step.rs", None),
    ("xtask/src/tiers", Some(Area::NoLab)),
];

/// The working tree, and the versions of the machine's kernel and compiler.
pub struct Inputs {
    machine: String,
    /// Paths and contents.
    files: Vec<(String, Vec<u8>)>,
}

impl Inputs {
    /// Reads all files that git doesn't ignore, whether or not they are committed.
    ///
    /// # Errors
    /// Fails outside a git clone, or if a file can't be read.
    pub fn read() -> Result<Inputs> {
        let listing = ["ls-files", "-z", "-co", "--exclude-standard"];
        let listed = output(&mut git(&listing)).context("run this in a git clone")?;
        let mut files = Vec::new();
        for path in listed.split_terminator('\0') {
            match fs::read(root().join(path)) {
                // The index still has a file that was deleted.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                read => files.push((path.to_owned(), read.with_context(|| path.to_owned())?)),
            }
        }
        files.sort();
        let rustc = output(Command::new("rustc").arg("-V")).context("rustc has no version")?;
        let machine = format!("{:?} {rustc}", rustix::system::uname().release());
        Ok(Inputs { machine, files })
    }

    /// A working tree with one file.
    #[cfg(test)]
    pub fn of_file(path: &str, content: &str) -> Inputs {
        Inputs {
            machine: String::new(),
            files: vec![(path.to_owned(), content.into())],
        }
    }

    /// Hashes a tier's `definition`, the files of its `areas`, and those of no area.
    pub fn hash(&self, definition: &str, areas: &[Area]) -> String {
        let mut hash = Sha256::new();
        let mut add = |name: &str, content: &[u8]| {
            hash.update(format!("{name}\0{}\0", content.len()));
            hash.update(content);
        };
        add(&self.machine, definition.as_bytes());
        for (path, content) in &self.files {
            if area(path).is_none_or(|area| areas.contains(&area)) {
                add(path, content);
            } else if path.ends_with(".md") && areas.contains(&Area::EndToEnd) {
                add(path, examples(&String::from_utf8_lossy(content)).as_bytes());
            }
        }
        data_encoding::HEXLOWER.encode(&hash.finalize())
    }
}

fn area(path: &str) -> Option<Area> {
    if path.ends_with(".md") {
        return Some(Area::NoLab);
    }
    let is_library_test = path.starts_with("overlay-dp/crates/")
        && (path.contains("/tests/") || path.ends_with("/tests.rs"));
    let listed = AREAS.iter().find(|(start, _)| path.starts_with(start));
    listed.map_or(is_library_test.then_some(Area::NoLab), |(_, area)| *area)
}

/// The headings, code blocks and links' targets of a page, which is all that a lab may depend on.
fn examples(page: &str) -> String {
    let (mut kept, mut is_fenced) = (String::new(), false);
    for line in page.split_inclusive('\n') {
        let is_fence = line.trim_start().starts_with("```");
        if is_fenced || is_fence || line.starts_with("    ") || line.starts_with('#') {
            kept += line;
        } else {
            let targets = line.split("](").skip(1);
            kept.extend(targets.filter_map(|rest| rest.split([')', '#']).next()));
        }
        is_fenced ^= is_fence;
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::super::list::GATE;
    use super::*;

    /// The tiers of the gate that a change of one file repeats.
    fn repeated(path: &str, contents: [&str; 2]) -> String {
        let [before, after] = contents.map(|content| Inputs::of_file(path, content));
        let tiers = GATE.iter().copied().flatten().copied().flatten();
        let changed =
            tiers.filter(|tier| before.hash("", tier.areas) != after.hash("", tier.areas));
        Vec::from_iter(changed.map(|tier| tier.name)).join(" ")
    }

    #[test]
    fn a_corrected_sentence_repeats_no_lab() {
        let page = |word| format!("# A\n\n```\nb\n```\n{word}.\n\n    c\n");
        for path in ["README.md", "overlay-dp/dist/debian/changelog"] {
            assert_eq!(repeated(path, [&page("Teh"), &page("The")]), "lint unit");
        }
    }

    #[test]
    fn a_change_repeats_the_tiers_that_read_it() {
        let end_to_end = "lint unit basic extended examples slow swarm";
        for example in [
            ["    a\n", "    b\n"],
            ["```\na\n```\n", "```\nb\n```\n"],
            ["[a](b)", "[a](c)"],
        ] {
            assert_eq!(repeated("README.md", example), end_to_end);
        }
        let repeated = |path| repeated(path, ["a", "b"]);
        assert_eq!(repeated("tests/vip/mod.rs"), end_to_end);
        assert_eq!(
            repeated("overlay-dp/crates/data-plane/xsk/tests/a.rs"),
            end_to_end
        );
        assert_eq!(
            repeated("tests/kubernetes/up.sh"),
            "lint unit kubernetes kubernetes-rollout"
        );
        assert_eq!(
            repeated("overlay-dp/crates/data-plane/dns/tests/a.rs"),
            "lint unit"
        );
        let all = repeated("a/new/file");
        assert_eq!(all.split(' ').count(), GATE.concat().concat().len());
        assert_eq!(repeated("overlay-dp/crates/data-plane/dns/src/lib.rs"), all);
        assert_eq!(repeated("tests/support/src/lab.rs"), all);
    }
}
