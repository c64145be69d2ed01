//! Tests in network namespaces; each file draws its topology. They need root.

mod headroom;
mod ipsec;
mod links;
mod outer_gro;
mod paths;
mod ports;
mod support;
mod underlay;
