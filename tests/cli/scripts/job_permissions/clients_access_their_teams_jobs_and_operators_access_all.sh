# Tests each row of the table of job permissions in docs/operations/security.md, for each role.
#: use job_permissions
#: dev --secure

## who may see, read, enter, copy from and stop a job
account bot --role client --team web; account mate --role client --team web --pools default
account viewer --role viewer --team web; account stranger --role client
account operator --role operator; account elsewhere --role operator --pools other
try() { by $who remuda "$@" &>> $who.out && echo -n " $1"; }
for who in viewer stranger elsewhere mate operator; do
  by bot remuda run -d --job of-$who -- sh -c 'echo private | tee file; sleep 600' > /dev/null
  when 'by bot remuda logs | grep private'; echo -n $who:
  try jobs of-$who; try logs of-$who; try exec of-$who -- cat file; try cp of-$who:file -; try stop of-$who
  echo " ($(grep -c private $who.out) private lines)"; remuda stop of-$who > /dev/null
done
#> viewer: jobs (0 private lines)
#> stranger: jobs (0 private lines)
#> elsewhere: (0 private lines)
#> mate: jobs logs exec cp stop (3 private lines)
#> operator: jobs logs exec cp stop (3 private lines)

## the output of a job that has ended, and lists of jobs
for who in mate operator; do by $who remuda logs of-viewer; done
#> private
#> private
by stranger remuda logs of-viewer 2>&1 | head -n 1
#> error: the job belongs to team web, but account stranger is in team stranger; this needs role operator{}
count() { by $1 remuda jobs $2 | grep -c of-; }
echo $(count mate) $(count stranger) $(count stranger --all) $(count elsewhere)
#> 5 0 5 0

## a label cannot give a job to another team
by stranger remuda run --job disguised --job-label team=web -- true; by mate remuda logs disguised 2> /dev/null
#> [exit 6]

## a job that waits
by bot remuda run --job queued --selector no=such -- true 2> /dev/null & when 'remuda jobs queued'
by stranger remuda stop queued 2> /dev/null
#> [exit 6]
by mate remuda stop queued; wait
#> queued is no longer waiting.

## the owner sees who was there, and so do events and the access log
by bot remuda jobs of-mate | grep 'visit\|stopped'
#> of-mate was stopped after {} by accounts/mate{}
#>   visit{}accounts/mate{} read the output, {}
#>   visit{}accounts/mate{} ran commands, {}
remuda events 2> /dev/null | grep -c 'JOB_VISITED.*of-mate'
#> 3
grep -h remuda::access ~/dev/*/*.log | grep -E 'accounts/(stranger|mate)' | grep -oE 'VisitJob|StopJob' | sort -u
#> StopJob
#> VisitJob

## a visitor cannot reach the holder's commands by their IDs
by bot remuda run -d --job shared -- sleep 600
#> shared
by bot remuda exec shared --id one -- echo holder
#> holder
by mate remuda exec shared --id one -- echo visitor
#> visitor
by mate remuda logs shared; remuda stop shared > /dev/null
#> $ sleep 600
#> $ echo holder
#> holder
