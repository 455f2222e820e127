# Tests which team gets the next worker of a shared pool, and how that is explained to each job.
#: use sharing
#: dev

## a flood of jobs, and one person after it
hold web-1 team=web; hold web-2 team=web; queue web-3 team=web; queue web-4 team=web; queue ann-1 team=ann; why ann-1
#> ann-1 has waited: place 3. 2 in use.
typed 'remuda pool update default --set share_by=team'
#> default: share_by: {} -> "team"
why ann-1
#> ann-1 has waited: place 1. 2 in use; team ann has no workers, and this job is next.
why web-4
#> web-4 has waited: place 3. 2 in use; team web has 2 workers, and this job waits behind 1 job of team ann (which has no workers) and 1 job of the same team.
remuda pool waiting -o json | grep -c '"team": "ann"'
#> 2
COLS=200 typed 'remuda pool waiting' | cut -d ' ' -f 1 | xargs
#> JOB ann-1 web-3 web-4
remuda pool waiting -o jsonl | grep -o '"teamHas":2' | wc -l
#> 2
remuda pool stats default | tail -n 5 | tr -s ' '
#> short 3 workers, for all jobs to begin within 5 min
#>
#> TEAM HAS WAITING LONGEST WAIT LEASES WORKER TIME MADE WAY
#> web 2 2 {}s 0 0s 0
#> ann 0 1 {}s 0 0s 0

remuda stop web-1 > /dev/null; when_running ann-1; field ann-1 waited
#> {}s: team ann had 0, and no team that waited had fewer
field web-2 waited
#> no: the worker was free
why web-3
#> web-3 has waited: place 1. 2 in use; team web has 1 worker, and this job is next.

touch {ann-1,web-3,web-4}.done; wait; field web-3 waited
#> {}s: team web had 1, and no team that waited had fewer
remuda stop web-2 > /dev/null; when 'remuda pool stats default | grep spare'
remuda pool stats default | tail -n 5 | tr -s ' '
#> to spare {} (no job for {}s)
#>
#> TEAM HAS WAITING LONGEST WAIT LEASES WORKER TIME MADE WAY
#> web 0 0 4 {}s 0
#> ann 0 0 1 {}s 0
