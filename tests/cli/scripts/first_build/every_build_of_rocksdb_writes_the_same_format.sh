# Tests that a replica's files do not depend on whether its RocksDB is prebuilt or compiled from source.
#: dev --workers 1
#: stop-dev

## the log and the state are uncompressed, and have the released table format
find ~/dev -name 'OPTIONS-*' -exec grep -hE '^ *((bottommost_|wal_)?compression|format_version|checksum)=' {} + | tr -d ' ' | sort -u
#> bottommost_compression=kDisableCompressionOption
#> checksum=kXXH3
#> compression=kNoCompression
#> format_version=7
#> wal_compression=kNoCompression
