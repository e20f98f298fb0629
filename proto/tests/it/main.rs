//! Tests of the public API of the protocol, in one binary: linking one per file takes longer than running them.

mod document;
mod golden;
mod harness;
mod hostile;
mod partition;
mod tail;
mod values;
