//! The Redis serialization protocol: requests, their arguments and numbers, and replies. Pure.

pub(crate) mod arguments;
pub(crate) mod glob;
mod grisu;
pub(crate) mod numbers;
pub(crate) mod parse;
pub(crate) mod reply;
