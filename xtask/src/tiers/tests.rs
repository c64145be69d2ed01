use std::sync::Mutex;

use tempfile::TempDir;

use super::*;

const STAGES: &[Stage] = &[
    &[&[
        tier("a", &[Step::Task("a1"), Step::Task("a2")]),
        tier("b", &[Step::Task("b")]),
    ]],
    &[&[tier("c", &[Step::Task("c")])]],
];

const fn tier(name: &'static str, steps: &'static [Step]) -> Tier {
    let areas = &[];
    Tier { name, steps, areas }
}

/// A working tree of one file, and steps that only record their names.
#[derive(Default)]
struct Fake {
    source: Mutex<String>,
    /// The steps that have run, each with the tests that it was limited to.
    steps: Mutex<Vec<String>>,
    /// The step whose test `t` fails.
    failing: &'static str,
    /// The step during which somebody edits the file.
    editing: &'static str,
}

impl Runner for Fake {
    fn inputs(&self) -> Result<Inputs> {
        Ok(Inputs::of_file("lib.rs", &self.source.lock().unwrap()))
    }

    fn run(&self, step: &Step, context: &Context) -> Result<Report> {
        let Step::Task(name) = *step else {
            bail!("{step:?} is no task");
        };
        let (mut steps, only) = (self.steps.lock().unwrap(), context.only.concat());
        steps.push(format!("{name}({only})"));
        if name == self.editing {
            self.source.lock().unwrap().push('x');
        }
        let has_passed = name != self.failing;
        let failed = Vec::from_iter((!has_passed).then(|| "t".to_owned()));
        Ok(Report { has_passed, failed })
    }
}

impl Fake {
    /// Returns whether the chosen tiers have passed, and the steps that have run.
    fn gate(&self, dir: &TempDir, tiers: &[&str], again: bool) -> Result<(bool, String)> {
        let options = &Options {
            tiers: tiers.iter().map(ToString::to_string).collect(),
            status: false,
            again,
        };
        let (dir, seed, runner) = (dir.path().to_owned(), 0, self);
        let has_passed = Run {
            options,
            dir,
            seed,
            runner,
        }
        .all(STAGES)?;
        let steps = std::mem::take(&mut *self.steps.lock().unwrap());
        Ok((has_passed, steps.join(" ")))
    }
}

#[test]
fn a_run_goes_on_after_a_failure_and_the_next_one_repeats_only_that() {
    let (dir, mut fake) = (
        TempDir::new().unwrap(),
        Fake {
            failing: "b",
            ..Fake::default()
        },
    );
    assert_eq!(
        fake.gate(&dir, &[], false).unwrap(),
        (false, "a1() a2() b() c()".into())
    );
    assert_eq!(
        fake.gate(&dir, &["a", "c"], false).unwrap(),
        (true, String::new())
    );
    fake.failing = "";
    assert_eq!(fake.gate(&dir, &[], false).unwrap(), (true, "b(t)".into()));
    assert_eq!(fake.gate(&dir, &[], false).unwrap(), (true, String::new()));
    assert!(fake.gate(&dir, &["d"], false).is_err());
}

#[test]
fn again_replaces_a_result_and_a_tier_ends_with_its_first_failure() {
    let (dir, mut fake) = (TempDir::new().unwrap(), Fake::default());
    assert!(fake.gate(&dir, &[], false).unwrap().0);
    fake.failing = "a1";
    assert_eq!(
        fake.gate(&dir, &["a"], true).unwrap(),
        (false, "a1()".into())
    );
    fake.failing = "";
    assert_eq!(
        fake.gate(&dir, &["a"], true).unwrap(),
        (true, "a1() a2()".into())
    );
}

#[test]
fn an_edit_during_a_run_ends_it_and_voids_its_results() {
    let (dir, mut fake) = (
        TempDir::new().unwrap(),
        Fake {
            editing: "b",
            ..Fake::default()
        },
    );
    let error = fake.gate(&dir, &[], false).unwrap_err().to_string();
    assert!(error.contains("tier b have changed"), "{error}");
    fake.steps.lock().unwrap().clear();
    fake.editing = "";
    assert_eq!(
        fake.gate(&dir, &[], false).unwrap(),
        (true, "a1() a2() b() c()".into())
    );
}
