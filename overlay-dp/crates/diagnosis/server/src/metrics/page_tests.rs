//! Checks the manual's list of metrics against the source, because no single scrape has all of them.

const SOURCE: &str = concat!(
    include_str!("families.rs"),
    include_str!("families/paths.rs"),
    include_str!("families/services.rs")
);

#[test]
fn the_page_has_exactly_the_metrics_that_exist() {
    // A metric's name is a string that is followed by its help text.
    let parts = Vec::from_iter(SOURCE.split('"').skip(1).chain([""]));
    let is_name = |next: &&[&str]| {
        next[1].split_whitespace().take(2).eq([",", "help,"])
            || (next[1].trim() == "," && next[2].contains(' '))
    };
    let mut names = Vec::from_iter(
        parts
            .windows(3)
            .step_by(2)
            .filter(is_name)
            .map(|next| next[0]),
    );
    let rows = include_str!("../../../../../docs/metrics.md")
        .lines()
        .filter_map(|line| {
            line.strip_prefix("| `overlay_dp_")?
                .split(['{', '`'])
                .next()
        });
    let mut listed = Vec::from_iter(rows.map(|name| name.trim_end_matches("_total")));
    names.sort_unstable();
    listed.sort_unstable();
    assert_eq!(listed, names);
}
