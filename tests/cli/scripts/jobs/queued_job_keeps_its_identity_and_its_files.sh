# Tests what may change while a job waits for a worker: its project's files, and the jobs that share its name.
#: dev --workers 1

hold() { remuda acquire --job hold --ttl 10m --wait 50s --lease-file ~/lease &> /dev/null; }
free() { remuda return --lease-file ~/lease &> /dev/null; }
queued() { when "[ \$(remuda jobs | grep -c ' waiting ') = $1 ]"; }
# Starts `remuda logs -f` as $follower, and waits until it has found a queued job or has exited.
follow() {
  rm -f ~/followed
  raw "remuda logs -f $*" > ~/followed & follower=$!
  when "grep 'waits for' ~/followed || ! kill -0 $follower"
}

## a job gets its project as it was submitted
# The hashes of the first project are cached, so its files are copied. Those of the second are held in memory.
touch deleted; commit; sleep 0.1; remuda run . --no-cache -- true; mkdir ../plain; touch ../plain/file; hold
remuda run . --no-cache -- sh -c 'cat README; ls -m' &> ../out & edited=$!
remuda run ../plain -- ls &> ../moved.out & moved=$!
queued 2; when 'ls ~/.cache/remuda/projects/remuda-queued-*/1'
echo new | tee README > added; rm deleted; mv ../plain ../moved; free
wait $edited && wait $moved && cat ../out ../moved.out; find ~/.cache/remuda -name 'remuda-queued-*'
#> x
#> README, deleted
#> file

## a follower and a number stay with their job when a later one takes its name
hold; remuda run -d --job twin -- sh -c 'echo first; exit 3' &> /dev/null &
queued 1; name=$(remuda jobs twin -o json | grep -o 'twin@[0-9]*'); follow twin
remuda run -d --job twin -- echo second &> /dev/null &
queued 2; free; wait $follower
#> [exit 3]
wait; remuda logs $name
#> first

## without a name, the queued job is followed rather than the previous one
remuda run -- true
remuda run --job stuck --selector no=such -- true 2> /dev/null &
queued 1; follow
remuda run -- echo later > /dev/null; remuda logs
#> later
remuda stop stuck > /dev/null; wait $follower
#> [exit 125]
