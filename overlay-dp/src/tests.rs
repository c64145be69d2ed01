//! Names the dev-dependencies of the end-to-end tests and the benchmarks. Plain `cargo test` builds neither, and
//! would report these as unused.

use {
    hdrhistogram as _, overlay_bench as _, overlay_gossip_sim as _, overlay_lab as _,
    portable_pty as _, proptest as _, tungstenite as _, vt100 as _,
};
