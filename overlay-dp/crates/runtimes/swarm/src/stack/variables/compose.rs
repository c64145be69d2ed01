//! The variables of `docker compose`, as the Compose specification describes them.

use std::collections::BTreeSet;

use super::{Environment, unset_warning};

/// How deeply defaults may be nested.
const MAX_DEPTH: usize = 8;

/// Substitutes the variables in one value.
pub fn expand(text: &str, environment: Environment<'_>, warnings: &mut BTreeSet<String>) -> String {
    expand_nested(text, MAX_DEPTH, environment, warnings)
}

fn expand_nested(
    mut rest: &str,
    depth: usize,
    environment: Environment<'_>,
    warnings: &mut BTreeSet<String>,
) -> String {
    let mut result = String::new();
    while let Some((before, after)) = rest.split_once('$').filter(|_| depth > 0) {
        result += before;
        let expression;
        (expression, rest) = after
            .strip_prefix('{')
            .map_or_else(|| split_name(after), split_at_closing_brace);
        let (name, modifier) = split_name(expression);
        if name.is_empty() {
            result.push('$');
            rest = rest.trim_prefix('$');
            continue;
        }
        let value =
            environment(name).filter(|value| !(value.is_empty() && modifier.starts_with(':')));
        match (modifier.trim_start_matches(':').split_at_checked(1), value) {
            (Some(("-", other)), None) | (Some(("+", other)), Some(_)) => {
                result += &expand_nested(other, depth - 1, environment, warnings)
            }
            (Some(("+", _)), None) => {}
            (_, Some(value)) => result += &value,
            (_, None) => warnings.extend([unset_warning(name)]),
        }
    }
    result + rest
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(
        text.find(|next: char| !next.is_ascii_alphanumeric() && next != '_')
            .unwrap_or(text.len()),
    )
}

fn split_at_closing_brace(text: &str) -> (&str, &str) {
    let mut open = 1;
    let is_last = |next| {
        open += i32::from(next == '{') - i32::from(next == '}');
        open == 0
    };
    text.split_once(is_last).unwrap_or((text, ""))
}
