//! Encryption between hosts: ESP in UDP around VXLAN ([`overlay_common::esp`]), and how two hosts
//! agree on the keys.
//!
//! - [`frame`] turns a VXLAN frame into an ESP packet, and back.
//! - [`fragment`] splits a frame that is too large for a path through NAT.
//! - [`sa`] has the security associations (RFC 4301 section 4.1), each for one direction between
//!   two hosts: a key, and the sequence numbers that were sent or seen ([`window`]).
//! - [`keys`] decides when a host gives another one a new key. The receiver chooses the key, and
//!   tells only the host that is to send with it. The caller carries the messages, over a
//!   connection on which both hosts are authenticated.
//!
//! There are no clocks and no sockets here, and all randomness comes from [`secret::Secret::draw`].
#![forbid(unsafe_code)]

pub mod fragment;
pub mod frame;
pub mod keys;
pub mod sa;
pub mod secret;
pub mod window;
