# Tests that scripts get the same statuses from a cluster of 0.3.0 after their command line is upgraded.
#: use basics
#: use previous_release
#: requires find_release bf958dff

## another job's lease, and a worker that was already returned
PATH=$(find_release bf958dff):$PATH dev; quiet remuda acquire --job build --wait 20s
exits 2 'belongs to another job' remuda return w-1 --job other
quiet remuda return w-1 --job build
exits 3 'no lease file' remuda return w-1 --job build
#> [exit 0]
