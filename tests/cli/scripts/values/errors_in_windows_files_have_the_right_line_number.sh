# Tests an error in a settings file with a byte order mark and CRLF line endings.
#: use basics

## a wrong type
printf '\xef\xbb\xbfdata_dir = "d"\r\n# The next line is wrong.\r\nreplica_id = "x"\r\n' > server.toml
exits 2 'server.toml:3: replica_id: ' remuda server --config server.toml; grep TOML ~/errors
#> [exit 1]
