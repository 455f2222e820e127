# Prepares to run the real `.ci/native` with the real compilers. Small stubs replace RocksDB and jemalloc, which take
# minutes to build, and a fake `cargo` reports their location.

# stub PATH LINE...: writes a source file.
stub() { mkdir -p ~/"crates/${1%/*}" && printf '%s\n' "${@:2}" > ~/"crates/$1"; }

# Enters a clone in a new home directory. Both have spaces and quotes in their names.
enter_clone() {
  cat > ~/bin/cargo << 'END'
#!/bin/sh
[ "$1" != metadata ] || printf '{"manifest_path":"%s"}\n' "$HOME"/crates/*/Cargo.toml
END
  chmod +x ~/bin/cargo
  unset ROCKSDB_COMPILE ROCKSDB_LIB_DIR REMUDA_ROCKSDB CC CXX
  HOME="$HOME/John's home"

  # No prebuilt RocksDB has this version, so nothing is downloaded.
  local rocksdb=librocksdb-sys-1+0 jemalloc=tikv-jemalloc-sys-1+2
  stub $rocksdb/Cargo.toml
  stub $rocksdb/rocksdb_lib_sources.txt a.cc b.cc util/build_version.cc
  stub $rocksdb/rocksdb/a.cc 'int a() { return sizeof(std::uint64_t); }'
  stub $rocksdb/rocksdb/b.cc 'int b() { return 2; }'
  stub $rocksdb/build_version.cc 'int version() { return 3; }'
  stub $jemalloc/Cargo.toml
  stub $jemalloc/configure/configure 'test "$CFLAGS" = -g0'
  stub $jemalloc/jemalloc/src/a.c 'int _rjem_a(void) { return 4; }'
  stub $jemalloc/jemalloc/src/b.c 'int _rjem_b(void) { return 5; }'
  stub $jemalloc/jemalloc/src/zone.c '#error Only for macOS.'

  mkdir -p ~/'my "clone"/.ci' && cd ~/'my "clone"' && restore_clone || exit
}

restore_clone() { cp "$REPOSITORY"/.ci/{native,prebuilt-rocksdb} .ci && cp "$REPOSITORY/Cargo.lock" .; }
