# Functions for tests of `--git`, which gives a job a git repository.

job() { remuda run --git . -- sh -ec "$1"; }

# grow COUNT: makes that many commits.
grow() { for n in $(seq "$1"); do echo "$n" >> README; git commit -qam "$n"; done; }

SURVEY='git diff-index --name-status HEAD; git status --short --branch; git describe --always --dirty --tags
  git log --format="%H %s"; git diff HEAD; git diff --cached; git ls-files --stage; git fsck --no-dangling'

# same [SCRIPT]: prints `same` if the script, by default $SURVEY, succeeds with the same output here and on the worker.
same() {
  local script=${1:-$SURVEY} there
  there=$(job "$script" 2>&1) || echo "failed on the worker: $there"
  git status > /dev/null; diff <(sh -ec "$script" 2>&1) - <<< "$there" && echo same
}

# Calls `same` twice for a repository with tags, a branch and every kind of uncommitted change.
compare_everyday_repository() {
  touch gone kept; commit; git tag -am 1 v1; git checkout -qb topic; grow 2; git tag light; git rm -q gone
  echo staged > new; git add new; echo later >> new; echo soon > soon; git add -N soon; touch untracked
  same; same 'git merge-base main HEAD; git diff --name-only main...; git blame -s HEAD README; git describe'
}

# Lets a job plant hooks and settings that ignore patterns would protect, and prints what the next job finds.
plant_hooks_and_list_them() {
  printf 'hooks\n*.sh\n' > .gitignore; commit
  job 'echo "*" > .git/hooks/.gitignore; touch .git/hooks/pre-commit .git/a.sh; git config core.pager planted
    echo job > README; git -c user.name=j -c user.email=j@example.com stash -q; git branch planted'
  job 'ls -A .git/hooks; find .git -name a.sh; git config core.pager || git stash list; git branch; cat README'
}
