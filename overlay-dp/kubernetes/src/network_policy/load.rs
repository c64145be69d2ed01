//! Keeps track of the tables that are loaded, and replaces them.

use std::collections::{BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::thread;

use overlay_host::nft::{self, NftError, Place};

use super::listing::Listing;
use super::objects::Key;
use super::table::{Element, Table};
use super::{Container, connections};

/// Number of threads that load the rules of pods.
const AT_ONCE: usize = 4;

/// The table on the host or in one container.
#[derive(Default)]
pub struct Loaded {
    /// `None` if it isn't known what is loaded.
    table: Option<Table>,
    /// How `nft` lists `table`, once that has been needed.
    expected: Option<Listing>,
    /// Connections that are older than the table.
    connections: BTreeSet<Element>,
}

impl Loaded {
    /// For a place where an earlier agent may have loaded a table.
    pub fn unknown() -> Loaded {
        Loaded::default()
    }

    pub fn nothing() -> Loaded {
        Loaded {
            table: Some(Table::default()),
            ..Loaded::default()
        }
    }

    pub fn has_table(&self) -> bool {
        self.table.as_ref().is_some_and(|table| !table.is_empty())
    }

    pub fn is(&self, table: &Table) -> bool {
        self.table.as_ref() == Some(table)
    }

    /// Replaces the loaded table with `wanted`, in one transaction.
    pub fn load(&mut self, place: Place<'_>, wanted: Table, name: &str) -> Result<(), NftError> {
        if self.is(&wanted) {
            return Ok(());
        }
        // After a panic, it isn't known what is loaded.
        let before = self.table.take();
        self.expected = None;
        let change = wanted.script(before.as_ref(), name);
        if let Err(failure) = nft::load(place, &change) {
            if before.as_ref().is_none_or(Table::is_empty) {
                self.table = before;
                return Err(failure);
            }
            // Another program may have changed the table, so replace it as a whole.
            nft::load(place, &wanted.script(None, name))?;
        }
        self.table = Some(wanted);
        Ok(())
    }

    /// Reports whether another program has deleted the table, or changed a rule or a set.
    pub fn difference(&mut self, place: Place<'_>, name: &str) -> Option<String> {
        let table = self.table.as_ref().filter(|table| !table.is_empty())?;
        let compared = Listing::read(place, name).and_then(|found| {
            let known = self.expected.take();
            let expected = known.map_or_else(|| Listing::expected(table, name), Ok)?;
            let changed = self.expected.insert(expected).difference(&found);
            Ok(changed.map(str::to_owned))
        });
        let problem = match compared {
            Ok(changed) => format!("was changed by another program: {}", changed?),
            Err(_) if place.is_some_and(|inside| !inside.exists()) => return None,
            Err(NftError::Other(why)) if why.contains("No such file") => "is gone".to_owned(),
            Err(error) => format!("can't be compared: {error}"),
        };
        let place = place.map_or_else(String::new, |inside| format!(" in {}", inside.reference()));
        Some(format!("nftables table {name}{place} {problem}"))
    }
}

/// A container of this host.
pub struct Here {
    pub container: Container,
    /// `None` until it is known which pod this is, or if it isn't one.
    pub pod: Option<Key>,
    pub loaded: Loaded,
}

impl Here {
    /// The connections that were there before the rules, which let them continue.
    pub fn connections(&mut self) -> &BTreeSet<Element> {
        if !self.loaded.has_table() {
            let found = self.container.netns.run(connections::here);
            self.loaded.connections = found.unwrap_or_default();
        }
        &self.loaded.connections
    }
}

/// Loads the tables of pods. Returns the failures by port.
pub fn load_all(mut changes: Vec<(&mut Here, Table)>, name: &str) -> HashMap<String, NftError> {
    let results = in_parallel(&mut changes, |(here, table)| {
        let inside = Some(&here.container.netns);
        here.loaded.load(inside, std::mem::take(table), name)
    });
    let failure = |((here, _), result): (&(&mut Here, Table), Result<(), NftError>)| {
        // A container that is gone needs no rules.
        let failure = result.err().filter(|_| here.container.netns.exists())?;
        Some((here.container.port.clone(), failure))
    };
    changes.iter().zip(results).filter_map(failure).collect()
}

/// Returns the result of `load` for each item, in their order. A panic is a failure of its item.
fn in_parallel<T: Send>(
    items: &mut [T],
    load: impl Fn(&mut T) -> Result<(), NftError> + Sync,
) -> Vec<Result<(), NftError>> {
    let size = items.len().div_ceil(AT_ONCE).max(1);
    let load_one = |item: &mut T| {
        let panicked = |_| NftError::Other("the agent panicked: see its log".to_owned());
        catch_unwind(AssertUnwindSafe(|| load(item))).map_err(panicked)?
    };
    let load_part = |part: &mut [T]| part.iter_mut().map(load_one).collect::<Vec<_>>();
    thread::scope(|scope| {
        let parts = items.chunks_mut(size);
        let threads: Vec<_> = parts.map(|part| scope.spawn(|| load_part(part))).collect();
        let done = threads.into_iter().map(thread::ScopedJoinHandle::join);
        done.flat_map(|part| part.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_fails_its_pod_and_no_other() {
        let mut pods: Vec<usize> = (0..10).collect();
        let results = in_parallel(&mut pods, |pod| {
            assert_ne!(*pod, 4, "this pod's rules panic");
            Ok(())
        });
        assert_eq!(results.len(), pods.len());
        for (pod, result) in results.iter().enumerate() {
            assert_eq!(matches!(result, Err(NftError::Other(_))), pod == 4, "{pod}");
        }
    }
}
