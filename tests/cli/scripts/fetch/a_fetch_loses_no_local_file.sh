# Tests where results go, and what happens to the local files at their paths. `tests/results` covers random projects.
#: dev --workers 1
#: use basics

# saved NAME: prints the path of the latest backup of a file.
saved() { find ~/.local/state/remuda/replaced -name $1 -printf '%C@ %p\n' | sort -n | tail -n 1 | cut -d ' ' -f 2; }

## a job without a project, in a subdirectory
mkdir sub; echo mine > notes; cd sub; quiet remuda run -d --fetch notes -- sh -c 'echo job > notes'
remuda fetch; cat notes ../notes
#> notes
#> job
#> mine

## a project without git, fetched from its parent
rm -rf .git; cd ..; echo mine > out; quiet remuda run shop -d --fetch out -- sh -c 'echo job > out'
remuda fetch; cat shop/out out
#> remuda: the files go to /{}/shop; --to chooses another directory
#> /{}/shop/out
#> job
#> mine

## a project that has been deleted
echo mine > ../README; quiet remuda run . -d --fetch README -- sh -c 'echo job > README'; cd ..; rm -rf shop
remuda fetch; cat README "$(saved README)"
#> remuda: cannot find where {} was started, so its files go to /{}
#> warning: README: was replaced; your version is in /{}
#> README
#> job
#> mine

## the files go to where the job was started, even from an empty directory
quiet remuda run -d --job one --fetch out -- sh -c 'echo one > out'
mkdir ../empty; (cd ../empty; exits 0 'the files go to' remuda fetch one > /dev/null; ls); cat out
#> one

## --to stores the files only there
quiet remuda run . -d --fetch README --fetch out -- sh -c 'echo job > out'
remuda fetch --to ../new/dir 2> /dev/null | sort; ls -m; ls -m ../new/dir
#> ../new/dir/README
#> ../new/dir/out
#> README
#> README, out
exits 2 'cannot create that directory' remuda fetch --to README/x
echo mine > README; quiet remuda fetch --to .; cat README out
#> mine
#> job

## a file that the job never saw is saved, but an earlier result is not
echo .env > .gitignore; echo mine > .env; chmod 600 .env
for text in one two; do remuda run . --job env --fetch .env -- sh -c "echo $text > .env"; done
#> warning: .env: was replaced; your version is in /{}/remuda/replaced/shop-{}
stat -c %a .env; cat .env; cat "$(saved .env)"
#> 600
#> two
#> mine

## every replaced version is saved
echo app > .gitignore
for text in old new; do echo $text > app; exits 0 'your version is in' remuda run . --fetch app -- touch app; done
find ~/.local/state/remuda/replaced -name app -exec cat {} + | sort
#> new
#> old

## a file that the job has deleted is deleted and saved, unless it was changed here or not requested
mkdir -p src/dir; for name in src/{dir/gone,edited,renamed,script} other; do echo $name > $name; done
quiet remuda run . -d --fetch src -- sh -c 'rm -r src/dir src/edited src/script other; mv src/renamed src/new'; echo mine > src/edited
chmod +x src/script; quiet remuda fetch --to .; find src other | sort | xargs
#> other src src/dir src/dir/gone src/edited src/new src/renamed src/script
remuda fetch; find src other | sort | xargs; cat "$(saved gone)"
#> src/edited: was deleted by the job, but is kept because your version differs
#> src/script: was deleted by the job, but is kept because your version differs
#> src/dir/gone: was deleted by the job; your version is in /{}
#> src/renamed: was deleted by the job; your version is in /{}
#> other src src/edited src/new src/script
#> src/dir/gone

## a directory that the job has replaced by a file, and the reverse
mkdir a; touch a/f b; quiet remuda run . --fetch . -- sh -c 'rm -r a b; mkdir b; touch a b/f'; find a b -type f
#> a
#> b/f

## results keep their order, between the sources and later edits
echo '*.o' > .gitignore; quiet remuda run . -d --fetch '*.o' -- sh -c 'touch -d 2001-01-01 b.o; touch a.o c.o -d 2002-01-01'
touch later; quiet remuda fetch; ls -tm
#> later, a.o, c.o, b.o, README
remuda acquire --wait 20s -- sh -c 'remuda exec . -- true; touch later; remuda exec --fetch d.o -- touch d.o'; ls -tm later d.o a.o
#> later, d.o, a.o

## a lease that expires before the fetch
remuda run . --job asleep --ttl 2s --fetch out -- \
  sh -c 'trap "echo kept > out; exit 0" TERM; echo up; sleep 600 & wait' > ../up 2> ../errors & run=$!
when '[ -s ../up ]'; kill -STOP $run; when 'remuda jobs asleep | grep -i expired'; kill -CONT $run; wait $run
#> [exit 125]
grep -m 1 -o 'remuda fetch asleep' ../errors; remuda fetch asleep; cat out
#> remuda fetch asleep
#> out
#> kept

## the host keeps results that could not be stored, but not those that were
mkdir out; exits 125 'not a regular file' remuda run . --job full --fetch out -- touch out; rmdir out; remuda fetch full
#> out
remuda run . --job whole --fetch other -- touch other; exits 3 'has left no results' remuda fetch whole

## a cached build replaces a result that was fetched after it was built
echo /out/ > .gitignore
for mode in debug release debug; do
  quiet remuda run . --fetch out/bin/app -- sh -c "mkdir -p out/$mode; cd out; [ -e $mode/app ] || echo $mode > $mode/app
    ln -sfn $mode bin"
done; cat out/bin/app
#> debug

## a later sync does not turn a job's results into leftovers
echo report > .gitignore
remuda acquire --wait 20s -- sh -c 'remuda exec . -- touch report; remuda exec . --fetch report -- true'; ls report
#> report

## a report that was sent with the project is not taken for a result
echo PASS > report; remuda run . --fetch report -- true
#> warning: on the worker: report: is as you sent it; the job wrote nothing there

## a private file stays private, and a link stays a link
touch secret; chmod 600 secret; ln -s README link; remuda run . --fetch '*' -- sh -c 'echo new > secret'
stat -c %a secret; readlink link
#> 600
#> README

## a link through which the job writes stays a link only if its target is fetched too
mkdir -p docs/v2; touch docs/v2/f A.md; ln -s v2 docs/latest; ln -s A.md B.md; ln -s README C.md; commit
remuda run . --fetch '*.md' --fetch 'docs/*' --fetch 'docs/*/f' -- sh -c 'echo new | tee B.md C.md > docs/latest/f'
git status -s; cat C.md
#>  M A.md
#>  T C.md
#>  M docs/v2/f
#> new

## a sent link delivers its result, even from behind a second link, but not an earlier one
echo build > .gitignore; ln -s build/db db; commit
quiet remuda run . -d --fetch db -- sh -c 'mkdir build; echo new > db'; quiet remuda fetch; cat db
#> new
git checkout -q db; remuda run . --fetch db -- true; readlink db
#> warning: on the worker: db: no such file{}
#> build/db
remuda run . --fetch db --fetch debug -- sh -c 'mv build debug; ln -s debug build; echo newer > db'; cat db
#> newer

## a result behind a sent link to a directory arrives, or the fetch fails
ln -s build reports; job='mkdir -p build; echo new > reports/junit.xml'
exits 125 'symlink locally' remuda run . --fetch reports -- sh -c "$job"
remuda run . --no-cache --fetch '*/junit.xml' -- sh -c "$job"; cat reports/junit.xml
#> new

## a conflict does not replace the copy from an earlier one
quiet remuda run . -d --job fmt --fetch README -- sh -c 'echo job > README'; echo mine > README; echo half > README.fmt
quiet remuda fetch; quiet remuda fetch; cat README*
#> mine
#> half
#> job

## work that was stashed during the upload is not taken for an earlier result
echo work > README; quiet remuda run . --fetch README -- sed -i 's/$/;/' README; cp README ../work; git checkout -q README
quiet remuda run . -d --job again --fetch README -- sh -c 'echo job > README'; cp ../work README
quiet remuda fetch; cat README README.again
#> work;
#> job

## a fetched source is newer than a local build, and older than an edit
echo built > .gitignore; echo old > source
quiet remuda run . -d --fetch source -- sh -c 'echo new > source'; echo edit >> README; touch built; quiet remuda fetch
ls -tm README source built
#> README, source, built

## a product is older than a source that the job has changed, and --to touches no other file
echo out > .gitignore; touch -d 2001-01-01 README; quiet remuda run . -d --fetch out -- sh -c 'echo patched > README; touch out'
quiet remuda fetch --to .; ls -tm README out; quiet remuda fetch; ls -tm README out
#> out, README
#> README, out

## Ctrl-C does not replace a result with a partial one
echo result > .gitignore; echo whole > result; set -m
remuda run -n . --fetch result -- sh -c 'echo half > result; echo up; exec sleep 600' &> ~/out &
when 'grep up ~/out'; kill -INT $!; set +m; wait $!; echo $?; cat ~/out result
#> 130
#> up
#> remuda: nothing was fetched, because the interrupted command may have left partial files
#> whole
