# Tests `--git` with every kind of clone.
#: use project_git
#: dev --workers 1

git branch -M main

## tags, a branch, and staged, unstaged and intended changes
compare_everyday_repository
#> same
#> same

## a check over `git ls-files` fails, with the flag or the variable and for every command
echo 'if then' > bad.sh; commit; export check='git ls-files "*.sh" | xargs -r -n1 sh -n 2> /dev/null'
job "$check"
#> [exit 123]
REMUDA_GIT=1 remuda run . -- sh -c "$check"
#> [exit 123]
remuda acquire -- remuda exec --git . -- sh -c "$check"
#> [exit 123]
typed 'remuda shell --git . -- sh -c "$check"; echo $?' | tail -n 1 | grep -o 123
#> 123
remuda run --git -d --job check . -- sh -c "$check" > /dev/null; remuda logs -f check
#> [exit 123]

## the status line
typed 'REMUDA_GIT=0 remuda run . -- true; remuda run --git . -- true'
#> default/w-1: {}, 1 file sent ({}), without .git (see --git)
#> default/w-1: {}, 0 of 1 file changed, with .git ({} sent)

## no project, or no repository
remuda run --git -- true
#> error: --git needs a project{}
#> hint: {}
#> [exit 125]
REMUDA_GIT=1 remuda run -- echo ran
#> ran
echo out > .gitignore; mkdir out; remuda run --git out -- ls -A
#> remuda: the job gets no git repository{}
rm -rf .git out; job 'ls -Am'
#> .gitignore, README

## a clone with an upstream, in a subdirectory
git branch -M trunk; git clone -q . ../clone; cd ../clone; git checkout -qb topic origin/trunk; grow 1
mkdir sub; touch sub/f; cd sub; same
#> same
same 'git rev-parse @{u} origin/HEAD trunk --show-prefix; git remote -v'
#> same

## a worktree with a detached HEAD
grow 2; git worktree add -q --detach ../w HEAD^; cd ../w; same
#> same

## no commits
git init -q ../new 2> /dev/null; cd ../new; same 'git status'
#> same
echo a > a; git add a; same 'git diff --cached'
#> same

## a pre-commit hook sees what is being committed
touch other; commit; mkdir -p .git/hooks
echo 'remuda run --git . -- git diff --cached --name-only' > .git/hooks/pre-commit; chmod +x .git/hooks/pre-commit
echo 1 | tee other > README; git commit -qm partial other
#> other
git commit -qam all
#> README

## a merge conflict
git checkout -qb topic; grow 1; git checkout -q main; echo other > README; commit; git merge topic > /dev/null
same 'git status -s; git ls-files -u; git show :3:README'
#> same

## submodules, of which .remudaignore excludes one
git clone -q . ../lib
for name in lib private; do git -c protocol.file.allow=always submodule add -q $PWD/../lib $name; done
echo 'private/*' > .remudaignore; commit; echo edited > lib/README
same 'git status -s; git submodule status lib; git -C lib diff'
#> same
job 'find . -name .git | sort'
#> ./.git
#> ./lib/.git

## a shallow clone that is deepened
grow 3; git clone -q --depth 1 file://$PWD ../c; cd ../c; same
#> same
git fetch -q --unshallow; same
#> same

## partial clones, whose remote is gone
git config uploadpack.allowFilter true
for filter in blob:none tree:0; do (
  grow 2; git clone -q --filter=$filter file://$PWD ../$filter; grow 1; cd ../$filter; git fetch -q
  job true; git merge -q origin/main; git remote set-url origin /nowhere; echo edit >> README
  same 'git status -sb; git diff HEAD; git log --format=%H'
); done
#> same
#> same

## SHA-256
git init -q --object-format=sha256 ../new 2> /dev/null; cd ../new; touch README; commit; grow 1
echo a > a; git add a; same
#> same

## alternates and a split index
git clone -q --shared . ../c; cd ../c; git config core.splitIndex true; grow 1; same
#> same
job 'find .git -name alternates -o -name "sharedindex*"'

## a sparse index
mkdir a b; touch a/f b/f; commit; git sparse-checkout set --sparse-index a; git config advice.sparseIndexExpanded false
same 'git status -s; git ls-files -t; git diff-index HEAD'
#> same

## a filter that the job lacks, as with Git LFS
git config filter.up.clean 'tr a-z A-Z'; echo '*.bin filter=up' > .gitattributes; echo a | tee a.bin > b.bin
commit; echo b > b.bin; same 'git status -s; cat a.bin'
#> same

## excluded files do not count as deleted or as new
touch big; echo big > .remudaignore; commit; echo mine >> .git/info/exclude; touch mine; same
#> same
job 'touch mine; git status -s; ls -m'
#> README, mine

## a history above the limit
count() { job 'git fsck; git rev-list --count HEAD; git tag'; }
for _ in {1..14}; do head -c 10000 /dev/urandom > f; commit; done; git tag old HEAD~13
git config remuda.historyLimit 125k; count
#> remuda: the git history exceeds {}
#> 11
grow 1; count
#> remuda: the git history exceeds {}
#> 12
git config remuda.historyLimit 0; count
#> 16
#> old
git config remuda.historyLimit big; count
#> error: the git setting remuda.historyLimit must be a size{}
#> hint: {}
#> [exit 125]

## several runs at once, and no cache directory
for _ in 1 2 3; do job 'git fsck; git log --format=%s' & done | xargs
#> c c c
# Without a record of the previous job, only a checkout that is new to the worker starts without a note.
cp -r . ../copy; cd ../copy; XDG_CACHE_HOME=/dev/null same
#> same
