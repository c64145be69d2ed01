//! The step of a trace in which kube-proxy replaces the address of a Kubernetes service.

use std::net::SocketAddr;

use overlay_api::trace::{Protocol, Step};

use crate::ctx::Ctx;

/// Returns the step, and where the packet goes from there, if anywhere. Returns `None` if `to` is no
/// ClusterIP.
pub async fn follow(
    ctx: &Ctx,
    protocol: Protocol,
    to: SocketAddr,
) -> Option<(Step, Option<SocketAddr>)> {
    let here = ctx.cluster.me().name;
    let protocol = match protocol {
        Protocol::Icmp => "ICMP",
        Protocol::Tcp => "TCP",
        Protocol::Udp => "UDP",
    };
    let service = match ctx.kubernetes.as_ref()?.service_at(to, protocol).await {
        Ok(service) => service?,
        Err(error) => {
            let step = Step::new(&here, "service", true, format!("{error:#}"));
            let unknown = format!("whether {} is a ClusterIP", to.ip());
            return Some((step.unchecked(unknown), Some(to)));
        }
    };
    let step =
        |good, says: String| Step::new(&here, format!("service {}", service.name), good, says);
    let Some(endpoints) = &service.endpoints else {
        let step = step(false, format!("it has no such {protocol} port"));
        return Some((
            step.advice("name one of its ports with --proto and --port"),
            None,
        ));
    };
    let Some(first) = endpoints.first() else {
        let step = step(false, "it has no ready endpoint".to_owned());
        return Some((step.advice("'kubectl get endpointslices' lists them"), None));
    };
    let says = format!(
        "kube-proxy sends it to {first}, one of {} endpoints",
        endpoints.len()
    );
    let step = step(true, says).unchecked("kube-proxy's rules");
    Some((step, Some(*first)))
}
