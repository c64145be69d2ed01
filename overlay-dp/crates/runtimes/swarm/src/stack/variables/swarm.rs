//! The variables of `docker stack deploy`. Unlike in Compose, they don't nest, there is no `+`, and
//! `$NAME-TEXT` has a default, which extends to the next `}` or to the end of the value.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow, bail};

use super::{Environment, unset_warning};

/// The first of these that occurs anywhere in an expression splits it. So `${A?x-y}` is the variable
/// `A?x` with the default `y`.
const OPERATORS: [&str; 4] = [":-", "-", ":?", "?"];

/// Substitutes the variables in one value. Fails if Docker refuses it.
pub fn expand(
    mut rest: &str,
    environment: Environment<'_>,
    warnings: &mut BTreeSet<String>,
) -> Result<String> {
    let (mut result, mut last) = (String::new(), Ok(()));
    while let Some((before, after)) = rest.split_once('$') {
        result += before;
        if let Some(after) = after.strip_prefix('$') {
            result.push('$');
            rest = after;
            continue;
        }
        let value = if let Some((expression, after)) = split_reference(after) {
            rest = after;
            evaluate(expression, environment, warnings)
        } else {
            rest = after;
            Err(anyhow!(
                "a '$' is invalid for 'docker stack deploy': write '$$', '${{NAME}}' or '${{NAME:-DEFAULT}}'"
            ))
        };
        // Docker only fails for a value's last variable. An earlier one with an error counts as empty.
        warnings.extend(last.err().map(|error: anyhow::Error| error.to_string()));
        last = value.map(|value| result += &value);
    }
    last.map(|()| result + rest)
}

/// Splits the text after a `$` into an expression without its braces, and the rest.
fn split_reference(text: &str) -> Option<(&str, &str)> {
    let inner = text.trim_prefix('{');
    let after_name = inner
        .strip_prefix(begins_name)?
        .trim_start_matches(|next: char| begins_name(next) || next.is_ascii_digit());
    let name = inner.strip_suffix(after_name)?;
    let operator = OPERATORS
        .into_iter()
        .find(|operator| after_name.starts_with(operator));
    let len = operator.map_or(name.len(), |_| inner.find('}').unwrap_or(inner.len()));
    let (expression, rest) = inner.split_at(len);
    if text.starts_with('{') {
        return Some((expression, rest.strip_prefix('}')?));
    }
    Some((expression, rest))
}

/// Docker ignores case by Unicode's rules, in which the long s and the Kelvin sign equal ASCII letters.
fn begins_name(next: char) -> bool {
    next.is_ascii_alphabetic() || matches!(next, '_' | '\u{17f}' | '\u{212a}')
}

fn evaluate(
    expression: &str,
    environment: Environment<'_>,
    warnings: &mut BTreeSet<String>,
) -> Result<String> {
    let (operator, (name, argument)) = OPERATORS
        .into_iter()
        .find_map(|operator| Some((operator, expression.split_once(operator)?)))
        .unwrap_or(("", (expression, "")));
    match environment(name).filter(|value| !(value.is_empty() && operator.starts_with(':'))) {
        Some(value) => Ok(value),
        None if operator.ends_with('?') => {
            bail!("the variable {name} is required: give it a value")
        }
        None => {
            warnings.extend(operator.is_empty().then(|| unset_warning(name)));
            Ok(argument.to_owned())
        }
    }
}
