//! Managers that agree, each in its own directory, over a simulated network. They are one program,
//! because each would compile openraft's generic code again.
//!
//! Time is virtual, so a busy machine changes nothing.

mod busy;
mod common;
mod crash;
mod damage;
mod far;
mod hostile;
mod partitions;
mod released;
mod requests;
mod rollback;
mod several;
mod single;
mod snapshots;
