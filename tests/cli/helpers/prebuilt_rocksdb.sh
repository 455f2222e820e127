# Adds a fake package manager to the clone of `first_build.sh`. It installs a small stub of conda-forge's RocksDB.

# Enters a new clone with an empty cache, on a machine that has no package manager.
enter_prebuilt_clone() {
  rm -rf ~/"John's home"
  enter_clone

  crate=librocksdb-sys-1+$(sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p}' Cargo.lock)
  mv ~/crates/librocksdb-sys-* ~/"crates/$crate"
  stub "$crate/rocksdb/include/rocksdb/c.h" 'int rocksdb_open(void);'
  stub "$crate/snappy/snappy-sinksource.cc"
  stub "$crate/snappy/snappy.cc" '#include <stddef.h>' \
    'namespace snappy { class Source; class Sink; class CompressionOptions {};' \
    'size_t Compress(Source*, Sink*, CompressionOptions) { return 0; } }'
  printf '%s\n' '#include <rocksdb/c.h>' 'int main(void) { return rocksdb_open(); }' > .ci/prebuilt-rocksdb.c

  mkdir -p ~/packages/lib/gcc/target/14
  cp -r ~/"crates/$crate/rocksdb/include" ~/packages
  local name
  for name in liblz4 libzstd libz gcc/target/14/libstdc++; do ar crs ~/"packages/lib/$name.a"; done
  publish_rocksdb 'static_value()'

  hide_package_managers
}

# publish_rocksdb EXPRESSION: sets what the stub's only function returns, which is the status of the test program.
publish_rocksdb() {
  c++ -fPIC -x c++ -c -o ~/rocksdb.o - << END
int undefined();
inline int static_value() { static int value; return value; }
extern "C" int rocksdb_open() { return $1; }
END
  ar crs ~/packages/lib/librocksdb.a ~/rocksdb.o
}

# Replaces PATH with a directory that has the system's programs, except for real package managers.
hide_package_managers() {
  mkdir ~/programs
  ln -s /usr/bin/* ~/programs
  ln -sf "$(command -v cargo)" ~/programs
  rm -f ~/programs/{micromamba,mamba,conda}
  export PATH="$HOME/programs"
}

# add_package_manager NAME [COMMAND]: installs a fake package manager, which runs the command first.
add_package_manager() {
  cat > ~/"programs/$1" << END
#!/bin/sh
${2:-}
while [ "\$1" != --prefix ]; do shift; done
cp -r ~/packages "\$2"
END
  chmod +x ~/"programs/$1"
}

# Prints the symbols that Cargo's RocksDB exports, which show whether it is the prebuilt stub or the compiled one.
exported_symbols() {
  nm --demangle --extern-only --defined-only "$(sed -n 's/^ROCKSDB_LIB_DIR = "\(.*\)"/\1/p' .cargo/config.toml)/librocksdb.a" |
    awk 'NF == 3 { print $3 }' | sort | xargs
}

# Runs `.ci/native`, and prints why it did not use the prebuilt library. Fails unless it compiled RocksDB and cleaned up.
fallback_reason() {
  .ci/native 2> ~/errors || { cat ~/errors && return 1; }
  sed -n 's/^cannot use the prebuilt RocksDB: //p' ~/errors
  [ "$(exported_symbols)" = 'a() b() version()' ] && ! compgen -G ~/'.cache/remuda/native/*/work.*'
}
