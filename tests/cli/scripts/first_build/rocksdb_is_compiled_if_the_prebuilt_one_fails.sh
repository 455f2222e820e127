# Tests that each problem with the prebuilt RocksDB is reported, and that RocksDB is then compiled.
#: only-if test "$(uname -m)" = x86_64
#: use basics
#: use first_build
#: use prebuilt_rocksdb
enter_prebuilt_clone

## no package manager
fallback_reason
#> it needs micromamba, mamba or conda

## a failed download, which the next run does not repeat
add_package_manager micromamba 'echo no network; exit 3'
fallback_reason && grep -c 'no network' ~/errors && .ci/native
#> the download failed (status 3)
#> 1

## a download that hangs
add_package_manager micromamba 'exec sleep 600'
sed -i 's/^\(DOWNLOAD_TIMEOUT_SECONDS\)=.*/\1=0.1/' .ci/prebuilt-rocksdb
fallback_reason
#> the download failed (status 124)

## another version of the crate
add_package_manager micromamba
mv ~/crates/librocksdb-sys-* ~/crates/librocksdb-sys-1+99.0.0
fallback_reason
#> it is version {}, but Cargo.lock needs 99.0.0

## another interface
add_package_manager micromamba
echo 'void rocksdb_close(void);' >> ~/packages/include/rocksdb/c.h
fallback_reason
#> its interface differs from that of librocksdb-sys (status 1)

## a missing library
add_package_manager micromamba
rm ~/packages/lib/libz.a
fallback_reason
#> linking it failed (status 1)

## a missing function
add_package_manager micromamba
publish_rocksdb 'undefined()'
fallback_reason
#> a test program failed (status 1)

## a library that links but does not work
add_package_manager micromamba
publish_rocksdb 7
fallback_reason
#> a test program failed (status 7)
