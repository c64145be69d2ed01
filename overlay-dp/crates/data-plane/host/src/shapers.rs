//! Reads the shapers, such as token bucket filters (tc-tbf(8)), that other programs have put on interfaces.

use std::collections::BTreeMap;

use overlay_core::policy::RateLimit;
use rtnetlink::packet_core::Nla as _;
use rtnetlink::packet_route::tc::{
    TcActionAttribute, TcActionMirrorOption, TcActionOption, TcAttribute, TcFilterU32Option,
    TcHandle, TcMessage, TcOption,
};

use crate::dump::dump;
use crate::raw_netlink::{attribute, bytes};
use crate::{Error, Netlink, Result};

/// The qdiscs that limit, delay or rank traffic, and that no distribution sets up by default.
const SHAPING_KINDS: [&str; 11] = [
    "cake", "cbq", "cbs", "drr", "ets", "hfsc", "htb", "netem", "prio", "taprio", "tbf",
];
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
/// Offsets in `struct tc_tbf_qopt`.
const RATE_AT: usize = 8;
const BUFFER_AT: usize = 28;
/// The kernel gives the bucket's size as a time, in ticks of 64 ns.
const TICKS_PER_SECOND: u128 = 1_000_000_000 / 64;

impl Netlink {
    /// The limits of the interfaces whose root qdisc is a tbf, by their indexes.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn shapers(&self) -> Result<BTreeMap<u32, RateLimit>> {
        let qdiscs = self.qdiscs().await?;
        let shapers = qdiscs.iter().filter(|qdisc| is_shaper(qdisc));
        Ok(shapers
            .filter_map(|qdisc| Some((qdisc.header.index.cast_unsigned(), limit_of(qdisc)?)))
            .collect())
    }

    /// The kind of a qdisc that shapes what an interface sends, at its root or below it.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn shaping_qdisc(&self, ifindex: u32) -> Result<Option<String>> {
        let mut qdiscs = self.qdiscs().await?;
        qdiscs.retain(|qdisc| qdisc.header.index.cast_unsigned() == ifindex);
        let mut kinds = qdiscs.iter().filter_map(kind_of);
        let shaping = kinds.find(|kind| SHAPING_KINDS.contains(kind));
        Ok(shaping.map(str::to_owned))
    }

    async fn qdiscs(&self) -> Result<Vec<TcMessage>> {
        let qdiscs = dump(|| self.handle.qdisc().dump().execute()).await;
        qdiscs.map_err(|error| Error::netlink("list the qdiscs", error))
    }

    /// The interface to which a u32 filter redirects what this one receives, as for shaping on an ifb.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn ingress_redirect(&self, ifindex: u32) -> Result<Option<u32>> {
        let filters = self.ingress_filters(ifindex).await?;
        for option in filters.iter().flat_map(options) {
            let TcOption::U32(TcFilterU32Option::Action(actions)) = option else {
                continue;
            };
            for attribute in actions.iter().flat_map(|action| &action.attributes) {
                if let TcActionAttribute::Options(options) = attribute
                    && let Some(TcActionOption::Mirror(TcActionMirrorOption::Params(mirror))) =
                        options.first()
                {
                    return Ok(Some(mirror.ifindex));
                }
            }
        }
        Ok(None)
    }
}

pub(crate) fn is_shaper(qdisc: &TcMessage) -> bool {
    qdisc.header.parent == TcHandle::ROOT && kind_of(qdisc) == Some("tbf")
}

fn kind_of(qdisc: &TcMessage) -> Option<&str> {
    find_attribute!(qdisc.attributes, TcAttribute::Kind(kind) => kind.as_str())
}

fn options(message: &TcMessage) -> impl Iterator<Item = &TcOption> {
    let options = find_attribute!(message.attributes, TcAttribute::Options(options) => options);
    options.into_iter().flatten()
}

/// The netlink crate doesn't know this qdisc, and leaves its options unparsed.
fn limit_of(qdisc: &TcMessage) -> Option<RateLimit> {
    let all = qdisc.attributes.iter().find_map(|it| match it {
        TcAttribute::Other(all) if all.kind_bare() == libc::TCA_OPTIONS => Some(all),
        _ => None,
    })?;
    let parameters = attribute(all.value(), TCA_TBF_PARMS)?;
    let word = |at| bytes(parameters, at).map(u32::from_ne_bytes);
    let rate = match attribute(all.value(), TCA_TBF_RATE64) {
        Some(wide) => u64::from_ne_bytes(bytes(wide, 0)?),
        None => word(RATE_AT)?.into(),
    };
    let burst = u128::from(rate) * u128::from(word(BUFFER_AT)?) / TICKS_PER_SECOND;
    RateLimit::new(rate, burst.try_into().ok())
}
