//! Reads YAML within limits.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use serde_json::Value;

/// The maximum size of a file in bytes, also with its anchors expanded.
const MAX_SIZE: usize = 4 << 20;
/// Real files have fewer than ten levels.
const MAX_DEPTH: usize = 32;
/// The other limits apply to each document.
const MAX_DOCUMENTS: usize = 4;

/// The remedy for what only Compose resolves.
pub const USE_COMPOSE: &str = "run 'docker compose config | overlay-dp stack check -c -'";

/// Reads a file, or standard input for `-`.
pub fn read(path: &Path) -> Result<Vec<Value>> {
    if path == Path::new("-") {
        parse(io::stdin())
    } else {
        parse(File::open(path)?)
    }
}

/// Parses YAML in UTF-8 or UTF-16, and returns the documents that aren't empty.
pub fn parse(input: impl Read) -> Result<Vec<Value>> {
    let mut bytes = Vec::new();
    input.take(MAX_SIZE as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() <= MAX_SIZE,
        "the file has more than {} MiB, which is too large for a stack file",
        MAX_SIZE >> 20
    );
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! { max_depth: MAX_DEPTH, max_total_scalar_bytes: MAX_SIZE, max_nodes: 100_000, enforce_alias_anchor_ratio: false },
        strict_booleans: true,
        with_snippet: false,
        reject_unsupported_tags: true,
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::AsString,
    };
    let mut input = &bytes[..];
    let documents = serde_saphyr::read_with_options(&mut input, options)
        .filter(|document| !matches!(document, Ok(Value::Null)));
    let documents = documents
        .take(MAX_DOCUMENTS + 1)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| match error {
            serde_saphyr::Error::UnsupportedTag { .. } => {
                anyhow!("tags such as !reset and !override are not supported: {USE_COMPOSE}")
            }
            _ => anyhow!(
                "the YAML is invalid, too large or too deeply nested: {}",
                error.render_with_formatter(&serde_saphyr::UserMessageFormatter)
            ),
        })?;
    ensure!(
        documents.len() <= MAX_DOCUMENTS,
        "the file has more than {MAX_DOCUMENTS} documents: {USE_COMPOSE}"
    );
    Ok(documents)
}
