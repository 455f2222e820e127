# Tests what `remuda jobs` and `remuda logs` show about a job that has ended.
#: dev --workers 1

## at a terminal
remuda run --wait-clean --job make-k3f9 -- sh -c 'echo 40 passed; exit 2' > /dev/null; typed 'remuda jobs'
#> JOB        STATE       WORKER       SINCE  TOOK  BY{}
#> make-k3f9  failed (2)  default/w-1  {}s{}s  {}
typed 'remuda jobs make-k3f9'
#> make-k3f9 failed with status 2 after {}s.
#>   command  sh -c 'echo 40 passed; exit 2'
#>   used     CPU {}
#>   worker   default/w-1 on {}
#>   waited   {}
#>   since    20{}
#>   until    20{}
#>   return   the worker was clean again
#>   output   10 B: remuda logs make-k3f9
#>   by       {}@{}
typed 'remuda logs'
#> $ sh -c 'echo 40 passed; exit 2'
#> 40 passed
#> remuda: make-k3f9 failed with status 2 after {}s

## in a pipe
remuda jobs --failed -o jsonl | grep -o '"exitCode":2\|"state":"[A-Z_]*"'
#> "exitCode":2
#> "state":"STATE_FAILED"
remuda logs make-k3f9
#> 40 passed
remuda logs -f make-k3f9
#> 40 passed
#> [exit 2]

## one name again and again
for n in 1 2 3; do remuda run --job nightly -- echo night $n > /dev/null; done; remuda logs nightly
#> night 3
remuda logs $(remuda jobs nightly | grep -o '^nightly@[0-9]*' | tail -n 1)
#> night 1
remuda jobs -n 2 | grep -c nightly
#> 2

## both streams, binary data, and a last line without a newline (docker-java/docker-java#1841)
head -c 3000000 /dev/urandom > bytes; printf last >> bytes
remuda run -- sh -c 'cat; echo warning >&2' < bytes > /dev/null 2> apart
remuda logs 2> errors | cmp - bytes; cat errors
#> warning

## the last lines (cloudfoundry/log-cache-cli#18, uutils/coreutils#9102), and a reader that leaves
remuda run -- seq 2000000 > /dev/null; remuda logs --tail 2
#> 1999999
#> 2000000
remuda logs -f -n 1; remuda logs -f -n 0
#> 2000000
set -o pipefail; remuda logs | head -n 1
#> 1

## a terminal gets colors, and nothing that it would act on
remuda run -- printf '\033[31mred\033[0m\033]52;c;eA==\007\033[6n\n' > /dev/null; raw 'remuda logs' | tail -n 1 | cat -v
#> ^[[31mred^[[0m^M
remuda logs | cat -v
#> ^[[31mred^[[0m^[]52;c;eA==^G^[[6n

## several commands under one lease
remuda acquire -- sh -c 'remuda exec --id a -- echo kept; remuda exec -- echo shown
  remuda cp README :; exit 4' > /dev/null
remuda logs -f
#> $ echo kept
#> kept
#> $ echo shown
#> remuda: this command's output was not kept; it went only to its caller
#> [exit 4]

## a lease that nobody renews
remuda acquire --job idle --ttl 1s --wait 1m &> /dev/null; when 'remuda jobs idle | grep expired'; remuda logs idle
#> error: the job ran no such command{}
#> hint: {}
#> reason: OUTPUT_NOT_KEPT
#> [exit 3]

## an unknown name
for command in jobs logs stop fetch; do remuda $command nosuch; echo $?; done | sort -u
#> error: there is no job nosuch{}
#> error: there is no job nosuch{}
#> error: there is no job nosuch{}
#> error: there is no job nosuch{}
#> 3
remuda exec nosuch -- true
#> error: this shell holds no lease of nosuch{}
#> [exit 125]

## a password in a command is stored only on the host, and one in a variable is not stored
SECRET=in-the-variable remuda run --wait-clean --env SECRET -- true in-the-command
grep -rl in-the-command ~/dev | sed 's/.*jobs.[0-9]*/jobs/'
#> jobs/job.json
grep -rl in-the-variable ~/dev ~/.local; remuda events 2> /dev/null | grep in-the
#> [exit 1]

## the next job cannot read the records of earlier ones
remuda run -- sh -c "cat $(echo ~/dev/*/jobs/*/job.json) 2> /dev/null | wc -c"
#> 0
