// Checks that the library from `.ci/prebuilt-rocksdb` works on this machine. It writes a database in the current directory.

#include <rocksdb/c.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static char *error;

static void require(int condition, const char *step) {
  if (!condition) {
    fprintf(stderr, "%s failed: %s\n", step, error ? error : "wrong result");
    exit(1);
  }
}

int main(void) {
  rocksdb_options_t *options = rocksdb_options_create();
  rocksdb_options_set_create_if_missing(options, 1);
  rocksdb_t *database = rocksdb_open(options, "database", &error);
  require(!error, "opening a database");

  // A flush uses a background thread, and makes the read go to a file.
  rocksdb_put(database, rocksdb_writeoptions_create(), "key", 3, "value", 5, &error);
  require(!error, "writing");
  rocksdb_flush(database, rocksdb_flushoptions_create(), &error);
  require(!error, "flushing");

  size_t length;
  char *value = rocksdb_get(database, rocksdb_readoptions_create(), "key", 3, &length, &error);
  require(value && length == 5 && memcmp(value, "value", 5) == 0, "reading");
  rocksdb_close(database);

  // An invalid number makes RocksDB throw and catch a C++ exception.
  rocksdb_get_options_from_string(options, "max_open_files=many", rocksdb_options_create(), &error);
  require(error != NULL, "rejecting an invalid option");
  return 0;
}
