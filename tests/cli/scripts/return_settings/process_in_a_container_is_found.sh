# Tests that cleaning finds a process that reaches the worker's directory through a bind mount, as in a container.
#: use basics
#: requires unshare --mount true
#: dev --workers 1

## the directory, a part of it or its parent is mounted elsewhere
mkdir -p work/w-1 inside; configure "cleaning.folders=['$PWD/work/{worker}']"
for mounted in work/w-1:. work/w-1/part:. work:w-1; do
  quiet remuda acquire --wait 30s; mkdir -p work/w-1/part
  unshare --mount sh -c "mount --bind ${mounted%:*} inside && cd inside/${mounted#*:} && exec sleep 60" &
  when "grep sleep /proc/$!/comm"; quiet remuda return --no-wait
  when "remuda needs | grep 'outside-process=1 .sleep($!)'"; kill $!; when_workers available 1
done
#> [exit 0]
