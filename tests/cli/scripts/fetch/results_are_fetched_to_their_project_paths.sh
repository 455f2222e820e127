# Tests `--fetch`, with cases from the bug reports against other tools that are named in parentheses.
#: dev --workers 1

## the executable bit, there and back (codalab/codalab-worksheets#2099)
printf '#!/bin/sh\necho ok\n' > s; remuda run . -- true; chmod +x s
remuda run . --fetch copy -- sh -c './s && cp s copy'
#> ok
./copy
#> ok

## the job fails, and one result is missing (openclaw/crabbox#1391)
remuda run . --fetch absent --fetch report -- sh -c 'echo 3 failed > report; exit 23'
#> warning: on the worker: absent: no such file{}
#> [exit 23]
cat report
#> 3 failed

## a subdirectory (earthly/earthly#3531)
mkdir t; touch t/f
for status in 0 1; do remuda run t --fetch r -- sh -c "touch r; exit $status"; find . -name r -print -delete; done
#> ./t/r
#> ./t/r
cd t; remuda run . --fetch ../target/o -- sh -c 'mkdir ../target; echo above > ../target/o'; cat ../target/o
#> above

## local files in the directory stay (earthly/earthly#512)
echo out/ > .gitignore; mkdir out; touch out/notes
remuda run . --fetch out -- sh -c 'mkdir out; touch out/c'; ls -m out
#> c, notes

## the report of the run before (openclaw/crabbox#1492)
echo report > .gitignore; remuda run . -- sh -c 'echo PASS > report'; remuda run . --fetch report -- false
#> warning: on the worker: report: no such file{}
#> [exit 1]
ls
#> README

## a held lease refuses an earlier job's result that its first upload has kept
echo report > .gitignore; held() { remuda acquire --wait 20s --job-label job-key=shop -- sh -c "$1"; }
held 'remuda exec . -- sh -c "echo PASS > report; sleep 0.02"'; held 'remuda exec . -- true; remuda exec --fetch report -- true'
#> error: report: was left by an earlier job; {}
#> [exit 125]
held 'remuda exec . -- sh -c "echo FAIL > report"; remuda exec --fetch report -- true'; cat report
#> FAIL

## a link to a file of the host is no earlier job's result
remuda acquire --wait 20s -- remuda exec --fetch shell -- ln -s /bin/sh shell; cmp shell /bin/sh
#> [exit 0]

## a link on the way (actions/upload-artifact#134)
remuda run . --fetch b/release/app -- sh -c 'mkdir -p b/x86; echo app > b/x86/app; ln -s x86 b/release'
cat b/release/app
#> app

## patterns
remuda run . --fetch '**/*.xml' -- sh -c 'mkdir -p a/b; touch t.xml a/b/u.xml a/v.txt'; find ./* -type f | sort | xargs
#> ./README ./a/b/u.xml ./t.xml

## an edit here while a formatter runs there
(when '[ -s ../up ]'; echo mine > README; echo) |
  remuda run . --job fmt --fetch . -- sh -c 'echo up; read x; echo formatted > README' > ../up
#> warning: README: was modified locally during the job and was kept; the job's version is in README.{}
cat README README.*
#> mine
#> formatted

## a job's repository and its links to this machine
cp .git/config ../config; remuda run . --fetch . -- sh -c 'mkdir .git; echo x > .git/config; ln -s /etc etc; touch new'
#> warning: etc: is a link to /etc, outside the project, and is left out
cmp .git/config ../config; ls -m
#> README, new

## a path outside the project is refused before the job
remuda run . --fetch ../x -- echo ran
#> error: {}
#> hint: {}
#> [exit 125]
