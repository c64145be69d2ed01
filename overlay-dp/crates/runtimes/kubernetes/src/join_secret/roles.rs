//! Chooses managers: three, so that one may fail.

use overlay_core::model::HostId;

/// With fewer hosts there is one manager: if there were two, both would be needed.
const MANAGERS: usize = 3;

/// A host, as the leader sees it.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// Its ID.
    pub id: HostId,
    /// Whether it is a manager.
    pub manager: bool,
    /// Whether it answers.
    pub alive: bool,
    /// Whether it hasn't answered for a long time.
    pub lost: bool,
}

/// A change of a host's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Make it a manager.
    Promote(HostId),
    /// Make it a worker.
    Demote(HostId),
}

/// The next change to make, if any. If people have promoted more than three managers, those stay.
pub fn next(hosts: &[Candidate], leader: HostId) -> Option<Change> {
    let wanted = if hosts.len() < MANAGERS { 1 } else { MANAGERS };
    let managers = || hosts.iter().filter(|host| host.manager);
    let good = managers().filter(|host| !host.lost).count();
    if good < wanted {
        let mut workers = hosts.iter().filter(|host| !host.manager && host.alive);
        return workers.next().map(|host| Change::Promote(host.id));
    }
    let lost = managers().find(|host| host.lost);
    let second = managers().find(|host| wanted == 1 && host.id != leader);
    lost.or(second).map(|host| Change::Demote(host.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: HostId = HostId(1);

    /// `M` is a manager and `w` a worker. `X` and `x` are the same, but haven't answered for a long
    /// time. `?` is a worker that doesn't answer at the moment.
    fn hosts(text: &str) -> Vec<Candidate> {
        let host = |(number, kind): (usize, char)| Candidate {
            id: HostId(number as u64 + 1),
            manager: kind.is_uppercase(),
            alive: matches!(kind, 'M' | 'w'),
            lost: matches!(kind, 'X' | 'x'),
        };
        text.chars().enumerate().map(host).collect()
    }

    #[test]
    fn there_are_three_or_one() {
        let [two, three, four] = [2, 3, 4].map(HostId);
        for (seen, wanted) in [
            ("M", None),
            ("Mw", None),
            ("Mww", Some(Change::Promote(two))),
            ("MwM", Some(Change::Promote(two))),
            ("M?w", Some(Change::Promote(three))),
            ("MMM", None),
            ("MMMMM", None),
            // A lost manager is replaced first, then demoted.
            ("MXMw", Some(Change::Promote(four))),
            ("MXMM", Some(Change::Demote(two))),
            ("MXM", None),
            ("MXMx", None),
            // One of three hosts was removed.
            ("MM", Some(Change::Demote(two))),
        ] {
            assert_eq!(next(&hosts(seen), LEADER), wanted, "{seen}");
        }
    }
}
