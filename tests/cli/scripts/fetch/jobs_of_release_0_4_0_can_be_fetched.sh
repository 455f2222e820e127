# Tests results and timeouts with the client or the agent of release 0.4.0.
#: use basics
#: use previous_release
#: requires find_release baf826c1
OLD=$(find_release baf826c1)

## an old client's job, in another project and in its own
dev; quiet $OLD/remuda run . -d --fetch README -- sh -c 'echo job > README'
git init -q ../other; echo mine > ../other/README
(cd ../other; exits 0 'README: was modified locally' remuda fetch > /dev/null; cat README)
#> mine
remuda fetch; cat README
#> README
#> job

## an old client's fetch leaves time for a retry
dev; quiet remuda run . -d --fetch report -- touch report; when 'find ~/dev -name unread | grep .'
$OLD/remuda fetch; echo "$((($(cat ~/dev/agent-1/jobs/*/unread) - $(date +%s) + 300) / 600))0 minutes"
#> report
#> 60 minutes

## an old agent
PATH=$OLD:$PATH dev; quiet remuda run . -d --fetch README -- sh -c 'echo job > README'; quiet remuda fetch; cat README
#> job
exits 125 'has no timeouts' remuda run --timeout 1h -- echo ran
#> [exit 0]
