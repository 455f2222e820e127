# Tests which files `remuda run .` sends, with cases from the bug reports against other tools in parentheses.
#: dev --workers 1

## ignored, and added by force (nektos/act#1158)
echo build/ > .gitignore; mkdir -p build/d; touch build/d/keep build/junk; git add -f build/d/keep; commit
remuda run . -- find build -type f
#> build/d/keep

## git's other ignore files (nektos/act#1000)
echo private >> .git/info/exclude; echo '*.swp' > ../ignored; git config core.excludesFile $PWD/../ignored
touch private a.swp fresh; remuda run . -- ls -m
#> README, fresh

## exceptions in .remudaignore (skypilot-org/skypilot#8812)
printf '*.json\n!config.json\n!.env\n' > .remudaignore; echo .env > .gitignore
touch a.json config.json .env; commit; touch b.json; remuda run . -- sh -c 'echo .env* *'
#> .env README config.json

## worktrees (nektos/act#6074)
git worktree add -q ../other; (cd ../other; touch only; remuda run . -- ls -Am)
#> README, only
git worktree add -q .inner/w; remuda run . -- sh -c 'find . -name .git -o -name README | sort'
#> ./.inner/w/README
#> ./README

## submodules (nektos/act#428)
git clone -q . ../lib; git -c protocol.file.allow=always submodule add -q $PWD/../lib lib; commit
echo edited > lib/README; touch lib/new; remuda run . -- sh -c 'cat lib/README; ls -Am lib'
#> edited
#> README, new
cd lib; remuda run . -- ls -Am
#> README, new

## a sparse checkout (openclaw/crabbox#1093)
mkdir a b; touch a/f b/f; commit; remuda run . -- true; git sparse-checkout set a
remuda run . -- find . -type f | sort
#> ./README
#> ./a/f

## a link to its own directory (skypilot-org/skypilot#814)
ln -s . loop; ln -s missing dangling; remuda run . -- readlink loop dangling
#> .
#> missing

## a pipe (tilt-dev/tilt#3107)
touch pipe; commit; rm pipe; mkfifo pipe; remuda run . -- ls
#> warning: pipe: skipped because it is not a regular file, symlink or directory
#> README

## a member of a workspace (sgeisler/cargo-remote#14)
mkdir -p crates/a; touch crates/a/f crates/a/x.tmp; echo '*.tmp' > .gitignore
remuda run crates/a -- sh -c 'pwd; ls; cat ../../README'
#> {}/work/crates/a
#> f
#> x

## no git
rm -rf .git; mkdir empty; touch -- '-a b'; remuda run . -- ls -m
#> -a b, README, empty
