//! Fixtures that several test targets share.

pub mod machine;
pub mod program;
pub mod tools;
pub mod wall;
