//! Compares the contents of nftables tables, as `nft` lists them.
//!
//! `nft` doesn't list rules as they were written: it sorts and merges values, and drops matches
//! that others imply. So the wanted table is loaded into an empty network namespace, and listed
//! there by the same `nft`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use overlay_host::Netns;
use overlay_host::nft::{self, NftError, Place};

use super::table::Table;

/// A digest of each chain, set and flag of a table, by names such as `chain judge`.
#[derive(Debug, PartialEq, Eq)]
pub struct Listing(BTreeMap<String, u64>);

impl Listing {
    /// Lists the table that is loaded.
    pub fn read(place: Place<'_>, name: &str) -> Result<Listing, NftError> {
        let text = nft::ask(place, &["--stateless", "list", "table", "inet", name])?;
        Ok(Listing::parse(&text))
    }

    /// The listing that `table` has if nobody has changed it.
    pub fn expected(table: &Table, name: &str) -> Result<Listing, NftError> {
        let listed = Netns::run_in_empty(|| {
            nft::load(None, &table.script(None, name))?;
            Listing::read(None, name)
        });
        listed.map_err(|error| NftError::Other(format!("no new network namespace: {error}")))?
    }

    /// Names the first object that differs, or that only one of the tables has.
    pub fn difference<'a>(&'a self, other: &'a Listing) -> Option<&'a str> {
        let mut names = self.0.keys().chain(other.0.keys());
        let differs = |name: &&String| self.0.get(*name) != other.0.get(*name);
        names.find(differs).map(String::as_str)
    }

    fn parse(text: &str) -> Listing {
        let mut objects: Vec<(&str, Vec<&str>)> = Vec::new();
        for line in text.lines().filter_map(|line| line.strip_prefix('\t')) {
            match objects.last_mut() {
                Some((_, body)) if line.starts_with(['\t', '}']) => body.push(line),
                _ => objects.push((line.trim_end_matches(" {"), Vec::new())),
            }
        }
        let digest = |(name, mut body): (&str, Vec<&str>)| {
            // The order of rules matters, but that of elements doesn't.
            if !name.starts_with("chain ") {
                let parts = body.into_iter().flat_map(|it| it.split([',', '{', '}']));
                body = parts.map(str::trim).filter(|it| !it.is_empty()).collect();
                body.sort_unstable();
            }
            let mut hasher = DefaultHasher::new();
            body.hash(&mut hasher);
            (name.to_owned(), hasher.finish())
        };
        Listing(objects.into_iter().map(digest).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "table inet t {\n\
        \tset s {\n\t\ttype ipv4_addr\n\t\telements = { 10.0.0.1, 10.0.0.2,\n\t\t\t     10.0.0.3 }\n\t}\n\n\
        \tchain c {\n\t\tip saddr @s return\n\t\tcounter drop\n\t}\n\
        }\n";

    #[test]
    fn contents_are_compared_but_not_the_order_of_elements() {
        let (allow, drop) = ("\t\tip saddr @s return\n", "\t\tcounter drop\n");
        let swapped = [format!("{allow}{drop}"), format!("{drop}{allow}")];
        for (old, new, difference) in [
            ("10.0.0.1, 10.0.0.2", "10.0.0.2, 10.0.0.1", None),
            ("10.0.0.3", "10.0.0.4", Some("set s")),
            ("drop", "accept", Some("chain c")),
            (&swapped[0], &swapped[1], Some("chain c")),
            ("\tset", "\tflags dormant\n\tset", Some("flags dormant")),
            ("\tset", "\tchain new {\n\t}\n\tset", Some("chain new")),
        ] {
            let changed = Listing::parse(&TABLE.replace(old, new));
            assert_eq!(Listing::parse(TABLE).difference(&changed), difference);
        }
    }
}
