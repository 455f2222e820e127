//! Fixtures that several test targets share.

pub mod permit;
pub mod program;
pub mod tools;
pub mod wall;
