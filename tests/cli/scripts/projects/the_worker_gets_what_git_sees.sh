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

## an exception undoes only earlier exclusions, of its own path or of a parent
mkdir -p secrets t/fx videos; touch secrets/key.json t/fx/{k.pem,data} videos/{big,small}; echo fx > .gitignore
printf '%s\n' '!*.json' /secrets/ '*.pem' videos/ '!videos/small' > .remudaignore; echo '!fx/' > t/.remudaignore
sent() { remuda run . -- find . -type f ! -name '.*' | sort | xargs; }; sent; rm -rf .git; sent
#> ./README ./t/fx/data ./videos/small
#> ./README ./t/fx/data ./videos/small

## a .remudaignore applies even if git ignores it or its directory
mkdir -p svc/deep out; touch {svc/deep,out}/{prod,test}.key; printf '.remudaignore\nout\n' > .gitignore
echo prod.key | tee svc/.remudaignore > out/.remudaignore; remuda run . -- find . -name '*.key'
#> ./svc/deep/test.key
echo '!/out/' > .remudaignore; remuda run . -- find . -name '*.key' | sort | xargs
#> ./out/test.key ./svc/deep/test.key

## an exception sends an ignored file only if it names that file or an ignored parent
mkdir -p src wheels/.git; touch src/{.env,a.c} .env.test wheels/{a.whl,.git/config}; printf '.env*\nwheels/\n' > .gitignore
printf '%s\n' '/*' '!/src/' '!.env*' '!.env' > .remudaignore; uploaded() { remuda run . --no-cache -- find . -type f | sort | xargs; }; uploaded
#> ./src/a.c
printf '%s\r\n' '!.env.test' '!/wheels/' '!src/.env' >> .remudaignore; sed -i 's/\r*$/\r/' .remudaignore; uploaded; rm -rf .git; uploaded
#> ./.env.test ./src/.env ./src/a.c ./wheels/a.whl
#> ./.env.test ./src/.env ./src/a.c ./wheels/a.whl

## a named directory whose contents are ignored (databricks/cli#3547)
mkdir data dist; touch data/{a,.gitkeep} dist/a.whl; printf 'data/*\n!.gitkeep\n!*.md\n' > .gitignore; echo '*' > dist/.gitignore
printf '!/data/\n!/dist/\n' > .remudaignore; remuda run . -- find . -name 'a*' | sort | xargs; remuda run dist -- ls
#> ./data/a ./dist/a.whl
#> a.whl
touch data/notes.md; remuda run . -- true 2>&1 | head -n 1
#> error: .remudaignore names data, in which git ignores all but some files: {}
rm -rf .git; remuda run dist -- ls
#> a.whl

## a named directory in a repository that ignores everything but its sources
mkdir src; touch src/{a.c,.env}; printf '*\n!*/\n!*.c\n' > .gitignore; echo '!/src/' > .remudaignore; remuda run . -- ls -A src
#> a.c

## a directory that holds clones
echo .env > .gitignore; touch .env forced.o; echo '*.o' > .git/info/exclude; git add -f forced.o; touch a.o; cd ..; cp -r shop blog
remuda run . -- find . -type f | sort | xargs
#> ./blog/.gitignore ./blog/README ./blog/forced.o ./shop/.gitignore ./shop/README ./shop/forced.o

## an exception reaches into .git only if it names .git
git init -q lib; touch config
for rules in '!config' '*\n!*/\n!config' '!.git/HEAD\n!config' '!/.git' '!/lib/' '!lib/.git/'; do
  printf %b "$rules" > .remudaignore; remuda run . --no-cache -- find . -name config -o -path ./.git/HEAD | LC_ALL=C sort | xargs
done
#> ./config
#> ./config
#> ./.git/HEAD ./config
#> ./.git/HEAD ./.git/config ./config
#> ./config
#> ./config ./lib/.git/config

## a new subdirectory is a project of its own only if git ignores the directory itself
mkdir svc; cd svc; touch m.c .env
for rules in '.env\r\n\r\n' 'svc/*\n!svc/m.c\n' '*\n!*/\n!*.c\n' 'svc/\n'; do
  printf %b "$rules" > ../.gitignore; remuda run . --no-cache -- sh -c 'ls -d .env m.c ../README 2> /dev/null | wc -l; ls -A' | xargs
done
#> 2 m.c
#> 2 m.c
#> 2 m.c
#> 2 .env m.c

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
#> remuda: the job starts in an empty directory, because b/f was removed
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
