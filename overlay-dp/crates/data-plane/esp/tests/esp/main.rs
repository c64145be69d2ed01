//! Sealing and opening, the window, and key agreement: known answers, hostile input, lost messages.

mod agreement;
mod frames;
mod probes;
mod support;
mod vectors;
mod window;
