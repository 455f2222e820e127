# Tests building the native libraries in a directory whose name has spaces.
#: use basics
#: use first_build

## Cargo's configuration names libraries that contain every source file
setting() { sed -n "s/^$1 = \"\(.*\)\"$/\1/p" .cargo/config.toml; }
enter_clone; quiet .ci/native
find "$(setting ROCKSDB_LIB_DIR)/librocksdb.a" "$(setting JEMALLOC_OVERRIDE)" -size +100c | wc -l
#> 2
nm --demangle --defined-only ~/.cache/remuda/native/*/*.a | sed -n 's/.* T //p' | sort | xargs
#> _rjem_a _rjem_b a() b() version()
