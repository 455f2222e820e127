# Tests the choice between the prebuilt RocksDB and one that is compiled from source.
#: only-if test "$(uname -m)" = x86_64
#: use basics
#: use first_build
#: use prebuilt_rocksdb
enter_prebuilt_clone

## concurrent runs download the library once, and it exports only the C interface
add_package_manager micromamba
.ci/native & first=$!
.ci/native && wait $first
#> downloading RocksDB {} from conda-forge with micromamba
#> compiling jemalloc, once for this machine
exported_symbols
#> rocksdb_open

## the prebuilt library stays in use without the package manager
add_package_manager mamba; quiet .ci/native
before=$(stat -c '%i %y' .cargo/config.toml)
rm ~/programs/mamba
.ci/native && test "$(stat -c '%i %y' .cargo/config.toml)" = "$before" && exported_symbols
#> rocksdb_open

## a clone changes its library only on request
quiet .ci/native
add_package_manager conda
.ci/native && exported_symbols
#> a() b() version()
REMUDA_ROCKSDB=prebuilt quiet .ci/native && .ci/native && exported_symbols
#> rocksdb_open
REMUDA_ROCKSDB=source .ci/native && .ci/native && exported_symbols
#> a() b() version()

## a request is never ignored
REMUDA_ROCKSDB=prebuilt .ci/native
#> cannot use the prebuilt RocksDB: it needs micromamba, mamba or conda
#> error: REMUDA_ROCKSDB requires the prebuilt RocksDB; unset it to compile RocksDB instead
#> [exit 1]
REMUDA_ROCKSDB=yes .ci/native
#> error: REMUDA_ROCKSDB must be 'source' or 'prebuilt', not 'yes'
#> [exit 2]
add_package_manager micromamba
REMUDA_ROCKSDB=source quiet .ci/native && exported_symbols
#> a() b() version()

## another package makes the library outdated, and a comment does not
add_package_manager micromamba; quiet .ci/native
sed -i 's/^ *# .*/& More words./' .ci/prebuilt-rocksdb; .ci/native there
#> [exit 0]
sed -i 's/zlib-1/zlib-2/' .ci/prebuilt-rocksdb; .ci/native there
#> [exit 1]
