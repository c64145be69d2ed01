//! The tc filters that others have on an interface.

use futures_util::TryStreamExt;
use rtnetlink::packet_route::tc::{TcAttribute, TcMessage};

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
        let request = self.handle.traffic_filter(ifindex.cast_signed()).get();
        let filters = request.ingress().execute().try_collect().await;
        filters.map_err(|error| Error::netlink("list the tc filters", error))
    }
}
