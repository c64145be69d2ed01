//! The tc filters that others have on an interface.

use rtnetlink::packet_route::tc::{TcAttribute, TcMessage};

use crate::dump::dump;
use crate::{Error, Netlink, Result};

impl Netlink {
    /// Whether an interface has ingress filters other than BPF programs, as shaping needs them.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn has_ingress_filters(&self, ifindex: u32) -> Result<bool> {
        let filters = self.ingress_filters(ifindex).await?;
        let mut attributes = filters.iter().flat_map(|filter| &filter.attributes);
        Ok(attributes.any(|it| matches!(it, TcAttribute::Kind(kind) if kind != "bpf")))
    }

    pub(crate) async fn ingress_filters(&self, ifindex: u32) -> Result<Vec<TcMessage>> {
        let request = || {
            let mut request = self.handle.traffic_filter().dump().parent_ingress();
            request.message_mut().header.index = ifindex.cast_signed();
            request.execute()
        };
        let filters = dump(request).await;
        filters.map_err(|error| Error::netlink("list the tc filters", error))
    }
}
