//! Fixes the format of RocksDB's files, so that it does not depend on the library's version or on how it was built.
//!
//! Replicas exchange these files in snapshots, and an earlier release opens them after a rollback. Changing the format
//! therefore needs a new feature level.

use rocksdb::{DBCompressionType, Options};

/// The version of the table format that all releases write.
const FORMAT_VERSION: u32 = 7;

/// Returns the options on which those of every database are based.
pub(crate) fn base_options() -> Options {
    let mut options = Options::default();
    // The prebuilt RocksDB compresses by default, and one that is compiled from source cannot read compressed files.
    options.set_compression_type(DBCompressionType::None);

    let table_format = format!("block_based_table_factory={{format_version={FORMAT_VERSION}}}");
    options.get_options_from_string(table_format).expect("this is a valid RocksDB option")
}
