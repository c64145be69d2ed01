//! Chooses the chain and the position for a rule of a remedy.

use std::io;
use std::rc::Rc;

use super::accepts::{FILTER, FORWARD, USERS, has_jump};
use super::origin::{Origin, OriginKind};
use super::read::{Base, DNAT_PRIORITY, Firewall};
use super::walk::state::{Barrier, Cause};
use crate::nftables::Hook;

/// Where a rule goes.
#[derive(Clone)]
pub struct Place {
    pub base: Rc<Base>,
    pub chain: String,
    /// The index of the rule that it precedes, unless it comes first.
    pub before: Option<usize>,
}

impl Place {
    /// The chains in which a rule could drop, the one that the operator already uses first.
    pub fn to_drop(
        firewall: &mut Firewall,
        origin: &Origin,
        cause: Option<(&Barrier, &Cause)>,
    ) -> io::Result<Vec<Place>> {
        let top = |base: &Rc<Base>, chain: &str| Place {
            base: Rc::clone(base),
            chain: chain.to_owned(),
            before: None,
        };
        let (family, mut places) = (origin.family(), Vec::new());
        if origin.kind == OriginKind::Host {
            let used = cause
                .map(|(barrier, _)| Rc::clone(&barrier.base))
                .filter(|base| {
                    base.hook == Hook::Output && !base.is_nat && base.priority > DNAT_PRIORITY
                });
            let built_in =
                [Hook::Output, Hook::Input].map(|at| firewall.built_in(family, FILTER, at));
            let bases = used.into_iter().chain(built_in);
            return Ok(bases.map(|base| top(&base, &base.name.chain)).collect());
        }
        if let Some((Barrier { base, .. }, cause)) =
            cause.filter(|(barrier, _)| barrier.base.hook == Hook::Forward)
        {
            let is_users =
                base.name.is_of_iptables() && cause.path.iter().any(|chain| chain == USERS);
            places.push(top(base, if is_users { USERS } else { &base.name.chain }));
        }
        for base in &firewall.bases {
            if base.family == Some(family)
                && base.is_iptables_forward()
                && has_jump(&firewall.tables[base.table].rules(FORWARD)?, USERS)
            {
                places.push(top(base, USERS));
            }
        }
        // Nothing can accept a packet before the first rule of this chain.
        let mangle = firewall.built_in(family, "mangle", Hook::Forward);
        places.push(top(&mangle, FORWARD));
        // The clients of `docker-proxy` pass no forward chain.
        let input = firewall.built_in(family, FILTER, Hook::Input);
        places.push(top(&input, &input.name.chain));
        Ok(places)
    }

    /// An exception goes right before the rule that drops, so that earlier bans still apply. In base
    /// chains it comes first, because other programs move the rules there.
    pub fn to_accept(
        firewall: &mut Firewall,
        barrier: &Barrier,
        cause: &Cause,
    ) -> io::Result<Place> {
        let base = Rc::clone(&barrier.base);
        let (Some(rule), Some(chain), true) =
            (&cause.rule, cause.path.last(), base.name.is_of_iptables())
        else {
            return Ok(Place {
                chain: base.name.chain.clone(),
                base,
                before: None,
            });
        };
        let before = firewall.tables[base.table]
            .rules(chain)?
            .iter()
            .position(|other| Rc::ptr_eq(other, rule));
        Ok(Place {
            base,
            chain: chain.clone(),
            before,
        })
    }
}
