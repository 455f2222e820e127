# Tests what `--git` sends to the worker, and what reaches the next job.
#: use project_git
#: dev --workers 1

git branch -M main

## an unchanged project, a new commit, an amend and a branch
# A file that the sync writes again gets a new modification time.
sent() {
  job 'for pack in .git/objects/pack/*.idx; do [ ${pack%idx}pack -ot ~/.cache/seen ] || git show-index < $pack; done |
    cut -d " " -f 2 | sort; sleep 0.02; touch ~/.cache/seen'
}
sends_only_last_commit() { diff <(sent) <(git rev-list --objects HEAD^! | cut -c 1-40 | sort); }
grow 25; git tag -am 1 v1; sent | wc -l
#> 79
sent; git gc -q; sent
grow 1; sends_only_last_commit
echo amended > README; git commit -qa --amend -m amended; sends_only_last_commit
git checkout -qb topic; grow 1; sends_only_last_commit
git checkout -q main; sent
#> [exit 0]
typed 'remuda run --git . -- true'
#> default/w-1: {}, 0 of 1 file changed, with .git (0 B sent)

## credentials, hooks, the stash, other branches and abandoned commits
git remote add origin https://ci:SECRET@git.example/web/private.git; git config credential.helper SECRET
git config http.extraHeader 'Authorization: SECRET'; git config remote.origin.pushurl https://SECRET@git.example/a
git config url.https://SECRET@git.example/.insteadOf https://git.example/
git config branch.main.remote https://SECRET@git.example/fork; git config submodule.a.url https://SECRET@git.example/a
mkdir -p .git/hooks; echo SECRET > .git/hooks/pre-push; echo SECRET > README; git stash -q; git notes add -m SECRET
git checkout -qb other; echo SECRET > f; commit; git tag -am SECRET hidden; job true; git checkout -q main
echo SECRET > f; commit; job true; echo public > f; git commit -qa --amend -m c; echo '!.git' > .remudaignore
job 'git cat-file --batch-all-objects --batch | grep -ac SECRET || grep -rl SECRET . ||
  git for-each-ref --format="%(refname)"; git remote get-url origin; ls .git/hooks'
#> 0
#> refs/heads/main
#> https://git.example/web/private.git
git config remuda.branch other; job 'git branch'
#> * main
#>   other

## what a job leaves in .git
plant_hooks_and_list_them
#> * main
#> x

## a job moves .git into its cache and links to it
job 'mv .git ~/.cache/git; ln -s ~/.cache/git .git; touch .git/hooks/pre-commit'; job 'ls .git/hooks; git branch'
#> * main

## the next job has no --git
job 'touch .git/hooks/pre-commit'; remuda run . -- sh -c 'ls -A; git init -q 2> /dev/null'
#> README
remuda run . -- ls -A
#> README

## within a lease, a hook stays and a commit is undone
git config user.name a; git config user.email a@example.com
remuda acquire -- sh -c 'export REMUDA_GIT=1
  remuda exec . -- sh -c "echo job > README; git commit -qam job; touch .git/hooks/mine"
  remuda exec . -- sh -c "git log --format=%s; git status -s; ls .git/hooks"'
#> c
#> mine
