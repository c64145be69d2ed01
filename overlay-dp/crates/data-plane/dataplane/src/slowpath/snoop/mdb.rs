//! Group memberships of ports, and when they expire.

use core::time::Duration;

use overlay_core::multicast::{Group, MAX_GROUPS};

/// Robustness variable (RFC 3376 section 8.1): number of queries after which silence is an answer.
pub const ROBUSTNESS: u32 = 2;
/// Time between general queries to a port (RFC 3376 section 8.2).
pub const QUERY_INTERVAL: Duration = Duration::from_secs(125);
/// The longest time that a port may take to answer a query. It can be short, because there is only
/// one host behind the port.
pub const RESPONSE: Duration = Duration::from_secs(1);
/// How long a membership lasts without a new report (RFC 3376 section 8.4).
pub const LIFE: Duration = Duration::from_secs(125 * ROBUSTNESS as u64 + 10);
/// How long a port that may have left has for answering each query (RFC 3376 section 8.8).
const LAST_MEMBER: Duration = Duration::from_secs(1);

/// Limit of groups per port; more are refused.
pub const OF_ONE_PORT: usize = 128;
/// Limit of memberships for all ports together.
const IN_ALL: usize = 8192;

/// A port that has joined a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MdbEntry {
    /// VNI of the network.
    pub vni: u32,
    /// The group that the port has joined.
    pub group: Group,
    /// Interface index of the port.
    pub ifindex: u32,
    /// When the membership expires.
    pub until: Duration,
    /// Set if the port may have left: the number of queries left to send, and when the next is due.
    doubt: Option<(u32, Duration)>,
    /// The earliest time for the next query, so that joining and leaving all the time causes no
    /// more queries.
    rests_until: Duration,
}

type Key = (u32, Group, u32);

impl MdbEntry {
    fn key(&self) -> Key {
        (self.vni, self.group, self.ifindex)
    }
}

/// There is no room for another membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full;

/// All memberships, sorted by network and group. Never grows beyond its initial capacity.
#[derive(Debug)]
pub struct Mdb {
    sorted: Vec<MdbEntry>,
    revision: u64,
}

impl Mdb {
    pub fn new() -> Mdb {
        Mdb {
            sorted: Vec::with_capacity(IN_ALL),
            revision: 0,
        }
    }

    /// Changes whenever a port joins or leaves a group.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn all(&self) -> &[MdbEntry] {
        &self.sorted
    }

    pub fn of_group(&self, vni: u32, group: Group) -> &[MdbEntry] {
        let key = |member: &MdbEntry| (member.vni, member.group);
        let first = self.sorted.partition_point(|m| key(m) < (vni, group));
        let rest = &self.sorted[first..];
        &rest[..rest.partition_point(|m| key(m) == (vni, group))]
    }

    /// Handles a port's report that it is a member.
    pub fn join(
        &mut self,
        vni: u32,
        group: Group,
        ifindex: u32,
        now: Duration,
    ) -> Result<(), Full> {
        let until = now.saturating_add(LIFE);
        match self.find((vni, group, ifindex)) {
            Ok(index) => {
                let member = &mut self.sorted[index];
                (member.until, member.doubt) = (until, None);
            }
            Err(index) => {
                let of_port = self.sorted.iter().filter(|m| m.ifindex == ifindex).count();
                let first_of_group = self.of_group(vni, group).is_empty();
                if of_port >= OF_ONE_PORT
                    || self.sorted.len() >= IN_ALL
                    || (first_of_group && self.groups(vni) >= MAX_GROUPS)
                {
                    return Err(Full);
                }
                let member = MdbEntry {
                    vni,
                    group,
                    ifindex,
                    until,
                    doubt: None,
                    rests_until: Duration::ZERO,
                };
                self.sorted.insert(index, member);
                self.revision += 1;
            }
        }
        Ok(())
    }

    /// Handles a port's message that it may have left. It is queried, and stays a member unless it
    /// fails to answer. Returns false if it is not a member, or is already being queried.
    pub fn leave(&mut self, vni: u32, group: Group, ifindex: u32, now: Duration) -> bool {
        let Ok(index) = self.find((vni, group, ifindex)) else {
            return false;
        };
        let member = &mut self.sorted[index];
        if member.doubt.is_some() {
            return false;
        }
        let at = member.rests_until.max(now);
        member.doubt = Some((ROBUSTNESS, at));
        let last = at.saturating_add(LAST_MEMBER * ROBUSTNESS);
        member.until = member.until.min(last);
        true
    }

    /// The next member that has to be queried now.
    pub fn next_to_ask(&mut self, now: Duration) -> Option<MdbEntry> {
        let due = |m: &&mut MdbEntry| m.doubt.is_some_and(|(left, at)| left > 0 && at <= now);
        let member = self.sorted.iter_mut().find(due)?;
        let (left, at) = member.doubt?;
        member.rests_until = now.saturating_add(LAST_MEMBER);
        member.doubt = Some((left - 1, at.saturating_add(LAST_MEMBER)));
        Some(*member)
    }

    /// Removes memberships that have expired, and those of ports that no longer exist according to `gone`.
    pub fn expire(&mut self, now: Duration, gone: impl Fn(u32, u32) -> bool) {
        let before = self.sorted.len();
        self.sorted
            .retain(|member| member.until > now && !gone(member.ifindex, member.vni));
        self.revision += u64::from(self.sorted.len() != before);
    }

    /// When the next query or expiry is due.
    pub fn due(&self) -> Option<Duration> {
        let due = |member: &MdbEntry| match member.doubt {
            Some((1.., at)) => at.min(member.until),
            _ => member.until,
        };
        self.sorted.iter().map(due).min()
    }

    fn find(&self, key: Key) -> Result<usize, usize> {
        self.sorted.binary_search_by_key(&key, MdbEntry::key)
    }

    /// How many groups of a network have members.
    fn groups(&self, vni: u32) -> usize {
        let first = self.sorted.partition_point(|member| member.vni < vni);
        let of_network = self.sorted[first..].iter();
        let of_network = of_network.take_while(|member| member.vni == vni);
        let mut last = None;
        of_network
            .filter(|member| last.replace(member.group) != Some(member.group))
            .count()
    }
}

impl Default for Mdb {
    fn default() -> Self {
        Mdb::new()
    }
}

#[cfg(test)]
mod tests;
