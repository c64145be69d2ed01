//! Decides whether our answer to a query is Docker's, apart from the exceptions. This does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::exceptions::{FORMER_VIP, LOST_NAME, STALE_VIP};
use super::tasks::{Label, State};

/// Whose an address is. Unlike the address, that is the same in both swarms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// The service with this first revision.
    Vip(u32),
    Task(Label),
    Plain,
    Unknown(Ipv4Addr),
}

/// An address, as its network and its owner.
pub type Address<'a> = (&'a str, Owner);

/// The addresses in our answer, each with the tasks that connections to it have reached.
pub type Answer<'a> = BTreeMap<Address<'a>, BTreeSet<Label>>;

/// One thing that a query can mean: a name on one network. Docker answers for a single meaning.
#[derive(Default)]
pub struct Meaning<'a> {
    pub network: &'a str,
    /// The ready tasks that have the name by their own spec.
    pub tasks: BTreeSet<Label>,
    /// The services of these tasks, unless the query is for `tasks.NAME`.
    pub services: BTreeSet<u32>,
    /// The services that have such a task in VIP mode. One is left out if Docker only answers with a former
    /// VIP of it, and the new one also leads to tasks without the name.
    pub balanced: BTreeSet<u32>,
    /// Whether the plain container has the name.
    pub has_plain: bool,
    /// Whether the name is the target of a link. Docker's answer for a link needs no correction.
    pub is_link: bool,
}

impl Meaning<'_> {
    fn includes(&self, address: &Address) -> bool {
        let (network, owner) = address;
        *network == self.network
            && match owner {
                Owner::Vip(service) => self.services.contains(service),
                Owner::Task(task) => self.tasks.contains(task),
                Owner::Plain => self.has_plain,
                Owner::Unknown(_) => false,
            }
    }

    /// Whether the answer leads to all tasks with the name, and each address has a reason.
    fn explains(&self, ours: &Answer, dockers: &BTreeSet<Address>) -> bool {
        let reached: BTreeSet<Label> = ours.values().flatten().copied().collect();
        (self.is_link || reached.is_superset(&self.tasks))
            && ours.iter().all(|(address, tasks)| {
                if !dockers.contains(address) {
                    return self.includes(address) && tasks.is_subset(&self.tasks);
                }
                let (network, owner) = address;
                let is_left_over = match owner {
                    // Docker keeps a VIP while the last task stops.
                    Owner::Vip(_) => tasks.is_empty() || self.is_link,
                    // Docker misses a withdrawal that arrives by its periodic synchronization.
                    Owner::Task(task) => task.state == State::Withdrawn,
                    _ => false,
                };
                self.includes(address) || (is_left_over && *network == self.network)
            })
    }
}

/// Whether an answer leaves open if Docker has read the query as an alias or as `NAME.NETWORK`. It then has services of
/// both meanings, or only a plain container, whose aliases no agent announces.
fn is_ambiguous(answer: &Answer, meanings: &[Meaning]) -> bool {
    let is_there = |meaning: &&Meaning| {
        answer
            .keys()
            .all(|(network, _)| *network == meaning.network)
    };
    let [one, other] = Vec::from_iter(meanings.iter().filter(is_there))[..] else {
        return false;
    };
    let mut served = answer
        .iter()
        .filter(|(_, tasks)| !tasks.is_empty())
        .map(|(address, _)| address);
    match [one, other].map(|meaning| served.clone().any(|address| meaning.includes(address))) {
        [true, true] => served.all(|address| one.includes(address) || other.includes(address)),
        _ => served.next().is_none() && answer.contains_key(&(one.network, Owner::Plain)),
    }
}

/// Returns the exceptions that turn Docker's answer into ours, or what is wrong with ours.
pub fn evaluate(
    ours: &Answer,
    dockers: &BTreeSet<Address>,
    meanings: &[Meaning],
) -> Result<Vec<&'static str>, &'static str> {
    let mut exceptions = Vec::new();
    for address in dockers
        .iter()
        .filter(|address| !ours.contains_key(*address))
    {
        let mut named = meanings.iter().filter(|meaning| meaning.includes(address));
        let has_name = named.clone().next().is_some();
        let is_needed = match address {
            (_, Owner::Vip(service)) => named.any(|meaning| meaning.balanced.contains(service)),
            _ => true,
        };
        if is_needed {
            return Err("an address of Docker's is missing");
        }
        exceptions.push(if has_name { FORMER_VIP } else { STALE_VIP });
    }
    let explains = |meaning: &Meaning| meaning.explains(ours, dockers);
    // If Docker has lost a name with several meanings, choosing one would be a guess.
    let candidates = meanings.iter().filter(|meaning| !meaning.tasks.is_empty());
    if ours.is_empty() && candidates.count() == 1 && !meanings.iter().all(explains) {
        return Err("ready tasks have the name, but it doesn't resolve");
    }
    let has_additions = ours.keys().any(|address| !dockers.contains(address));
    let may_stand = !has_additions && is_ambiguous(ours, meanings);
    if !ours.is_empty() && !may_stand && !meanings.iter().any(explains) {
        return Err("it doesn't lead to the tasks that have the name");
    }
    if has_additions {
        exceptions.push(LOST_NAME);
    }
    Ok(exceptions)
}

#[test]
fn only_the_exceptions_are_accepted() {
    let [old, new, other] = [1, 2, 3].map(|revision| Label {
        revision,
        state: State::Ready,
        index: 1,
    });
    // Of the two tasks behind the VIP, only the new one has the name.
    let meanings = [Meaning {
        network: "back",
        tasks: [new].into(),
        services: [1].into(),
        balanced: [1].into(),
        ..Meaning::default()
    }];
    let vip = (("back", Owner::Vip(1)), BTreeSet::from([old, new]));
    let task = (("back", Owner::Task(new)), BTreeSet::from([new]));
    let stale = (("back", Owner::Vip(3)), BTreeSet::from([other]));
    for (ours, dockers, expected) in [
        (vec![&vip], vec![&vip], Some(vec![])),
        (vec![&task], vec![], Some(vec![LOST_NAME])),
        (vec![&vip], vec![&vip, &stale], Some(vec![STALE_VIP])),
        (vec![], vec![], None),
        (vec![&vip], vec![], None),
        (vec![&task], vec![&vip], None),
        (vec![&vip, &stale], vec![&vip], None),
        (vec![&vip, &stale], vec![&vip, &stale], None),
    ] {
        let ours = ours.into_iter().cloned().collect();
        let dockers = dockers.iter().map(|(address, _)| *address).collect();
        let verdict = evaluate(&ours, &dockers, &meanings);
        assert_eq!(verdict.ok(), expected, "{ours:?}, {dockers:?}");
    }
}
