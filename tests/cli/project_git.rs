//! Tests `--git`, which gives a job a git repository: that git reports the same as locally for every kind of clone,
//! that objects are sent only once, and that nothing private reaches the worker or the next job.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use remuda_tests::support::machine::Machine;
use crate::fixture::root_host::RootHost;

/// Shell helpers for these tests.
///
/// * `job LINES` runs commands on the worker with `--git`.
/// * `same [LINES]` prints `same` if the commands, by default a survey of the repository, succeed with the same output
///   locally and on the worker.
/// * `grow N` makes N commits.
const HELPERS: &str = r#"
job() { remuda run --git . -- sh -ec "$1"; }
SURVEY='git diff-index --name-status HEAD; git status --short --branch; git describe --always --dirty --tags
    git log --format="%H %s"; git diff HEAD; git diff --cached; git ls-files --stage; git fsck --no-dangling'
same() {
    local lines=${1:-$SURVEY} there; there=$(job "$lines" 2>&1) || echo "failed on the worker: $there"
    git status > /dev/null; diff <(sh -ec "$lines" 2>&1) - <<< "$there" && echo same
}
grow() { for n in $(seq $1); do echo $n >> README; git commit -qam $n; done; }
git branch -M main
"#;

fn shows(machine: &Machine, cases: &[(&str, &str, &str)]) -> Result<()> {
    let scripts: Vec<_> = cases.iter().map(|case| format!("{HELPERS}{}", case.1)).collect();
    machine.shows(&cases.iter().zip(&scripts).map(|(case, script)| (case.0, &**script, case.2)).collect::<Vec<_>>())
}

/// A case that checks a repository with a tag, a branch and every kind of uncommitted change.
const EVERYDAY_CASE: (&str, &str, &str) = (
    "tags, a branch, and staged, unstaged and intended changes",
    "touch gone kept; commit; git tag -am 1 v1; git checkout -qb topic; grow 2; git tag light; git rm -q gone
    echo staged > new; git add new; echo later >> new; echo soon > soon; git add -N soon; touch untracked
    same; same 'git merge-base main HEAD; git diff --name-only main...; git blame -s HEAD README; git describe'",
    "same\nsame\n",
);

/// A case in which a job plants hooks and settings that ignore patterns would protect.
const PLANTED_HOOK_CASE: (&str, &str, &str) = (
    "what a job leaves in .git",
    "printf 'hooks\\n*.sh\\n' > .gitignore; commit
    job 'echo \"*\" > .git/hooks/.gitignore; touch .git/hooks/pre-commit .git/a.sh; git config core.pager planted
        echo job > README; git -c user.name=j -c user.email=j@example.com stash -q; git branch planted'
    job 'ls -A .git/hooks; find .git -name a.sh; git config core.pager || git stash list; git branch; cat README'",
    "* main\nx\n",
);

#[test]
fn git_reports_the_same_as_locally() -> Result<()> {
    shows(
        &Machine::with_dev(&["--workers", "1"])?,
        &[
            EVERYDAY_CASE,
            (
                "a check over `git ls-files` fails, with the flag or the variable and for every command",
                r#"echo 'if then' > bad.sh; commit; export check='git ls-files "*.sh" | xargs -r -n1 sh -n 2> /dev/null'
                job "$check"; echo $?; REMUDA_GIT=1 remuda run . -- sh -c "$check"; echo $?
                remuda acquire -- remuda exec --git . -- sh -c "$check"; echo $?
                typed 'remuda shell --git . -- sh -c "$check"; echo $?' | tail -n 1 | grep -o '123'
                remuda run --git -d --job check . -- sh -c "$check" > /dev/null; remuda logs -f check; echo $?"#,
                "123\n123\n123\n123\n123\n",
            ),
            (
                "the status line",
                "typed 'REMUDA_GIT=0 remuda run . -- true; remuda run --git . -- true'",
                "default/w-1: {}, 1 file sent ({}), without .git (see --git)\n\
                 default/w-1: {}, 0 of 1 file changed, with .git ({} sent)\n",
            ),
            (
                "no project, or no repository",
                "remuda run --git -- true; REMUDA_GIT=1 remuda run -- echo ran; echo out > .gitignore; mkdir out
                remuda run --git out -- ls -A; rm -rf .git out; job 'ls -A'",
                "error: --git needs a project{}\nhint: {}\nran\nremuda: the job gets no git repository{}\n.gitignore\nREADME\n",
            ),
            (
                "a clone with an upstream, in a subdirectory",
                "git branch -M trunk; git clone -q . ../clone; cd ../clone; git checkout -qb topic origin/trunk; grow 1
                mkdir sub; touch sub/f; cd sub; same; same 'git rev-parse @{u} origin/HEAD trunk --show-prefix; git remote -v'",
                "same\nsame\n",
            ),
            ("a worktree with a detached HEAD", "grow 2; git worktree add -q --detach ../w HEAD^; cd ../w; same", "same\n"),
            (
                "no commits",
                "git init -q ../new 2> /dev/null; cd ../new; same 'git status'; echo a > a; git add a; same 'git diff --cached'",
                "same\nsame\n",
            ),
            (
                "a pre-commit hook sees what is being committed",
                "touch other; commit; mkdir -p .git/hooks; hook=.git/hooks/pre-commit
                echo 'remuda run --git . -- git diff --cached --name-only' > $hook; chmod +x $hook
                echo 1 | tee other > README; git commit -qm partial other; git commit -qam all",
                "other\nREADME\n",
            ),
            (
                "a merge conflict",
                "git checkout -qb topic; grow 1; git checkout -q main; echo other > README; commit; git merge topic > /dev/null
                same 'git status -s; git ls-files -u; git show :3:README'",
                "same\n",
            ),
            (
                "submodules, of which .remudaignore excludes one",
                "git clone -q . ../lib; for name in lib private; do
                    git -c protocol.file.allow=always submodule add -q $PWD/../lib $name
                done; echo 'private/*' > .remudaignore; commit; echo edited > lib/README
                same 'git status -s; git submodule status lib; git -C lib diff'; job 'find . -name .git | sort'",
                "same\n./.git\n./lib/.git\n",
            ),
            (
                "a shallow clone that is deepened",
                "grow 3; git clone -q --depth 1 file://$PWD ../c; cd ../c; same; git fetch -q --unshallow; same",
                "same\nsame\n",
            ),
            (
                "partial clones, whose remote is gone",
                "git config uploadpack.allowFilter true; for filter in blob:none tree:0; do (
                    grow 2; git clone -q --filter=$filter file://$PWD ../$filter; grow 1; cd ../$filter; git fetch -q
                    job true; git merge -q origin/main; git remote set-url origin /nowhere; echo edit >> README
                    same 'git status -sb; git diff HEAD; git log --format=%H'
                ); done",
                "same\nsame\n",
            ),
            (
                "SHA-256",
                "git init -q --object-format=sha256 ../new 2> /dev/null; cd ../new; touch README; commit; grow 1
                echo a > a; git add a; same",
                "same\n",
            ),
            (
                "alternates and a split index",
                "git clone -q --shared . ../c; cd ../c; git config core.splitIndex true; grow 1; same
                job 'find .git -name alternates -o -name \"sharedindex*\"'",
                "same\n",
            ),
            (
                "a sparse index",
                "mkdir a b; touch a/f b/f; commit; git sparse-checkout set --sparse-index a; git config advice.sparseIndexExpanded false
                same 'git status -s; git ls-files -t; git diff-index HEAD'",
                "same\n",
            ),
            (
                "a filter that the job lacks, as with Git LFS",
                "git config filter.up.clean 'tr a-z A-Z'; echo '*.bin filter=up' > .gitattributes; echo a | tee a.bin > b.bin
                commit; echo b > b.bin; same 'git status -s; cat a.bin'",
                "same\n",
            ),
            (
                "excluded files do not count as deleted or as new",
                "touch big; echo big > .remudaignore; commit; echo mine >> .git/info/exclude; touch mine
                same; job 'touch mine; git status -s; ls'",
                "same\nREADME\nmine\n",
            ),
            (
                "a history above the limit",
                "for n in $(seq 14); do head -c 10000 /dev/urandom > f; commit; done; git tag old HEAD~13
                git config remuda.historyLimit 125k; count() { job 'git fsck; git rev-list --count HEAD; git tag'; }
                count; grow 1; count; git config remuda.historyLimit 0; count; git config remuda.historyLimit big; count",
                "remuda: the git history exceeds {}\n11\nremuda: the git history exceeds {}\n12\n16\nold\n\
                 error: the git setting remuda.historyLimit must be a size{}\nhint: {}\n",
            ),
            (
                "several runs at once, and no cache directory",
                "for n in 1 2 3; do job 'git fsck; git log --format=%s' & done; wait; XDG_CACHE_HOME=/dev/null same",
                "c\nc\nc\nsame\n",
            ),
        ],
    )
}

#[test]
fn objects_are_sent_once_and_nothing_private_is_sent() -> Result<()> {
    // A file that the sync writes again gets a new modification time.
    let sent_objects = r#"sent() { job 'for pack in .git/objects/pack/*.idx; do
            [ ${pack%idx}pack -ot ~/.cache/seen ] || git show-index < $pack; done | cut -d " " -f 2 | sort
            sleep 0.02; touch ~/.cache/seen'; }
        only() { diff <(sent) <(git rev-list --objects "$@" | cut -c 1-40 | sort) && echo only; }
        grow 25; git tag -am 1 v1; sent | wc -l; sent | wc -l; git gc -q; sent | wc -l
        grow 1; only HEAD^!; echo amended > README; git commit -qa --amend -m amended; only HEAD^!
        git checkout -qb topic; grow 1; only HEAD^!; git checkout -q main; sent | wc -l
        typed 'remuda run --git . -- true'"#;
    let secrets = r#"git remote add origin https://ci:SECRET@git.example/web/private.git; git config credential.helper SECRET
        git config http.extraHeader 'Authorization: SECRET'; git config remote.origin.pushurl https://SECRET@git.example/a
        git config url.https://SECRET@git.example/.insteadOf https://git.example/
        git config branch.main.remote https://SECRET@git.example/fork; git config submodule.a.url https://SECRET@git.example/a
        mkdir -p .git/hooks; echo SECRET > .git/hooks/pre-push; echo SECRET > README; git stash -q; git notes add -m SECRET
        git checkout -qb other; echo SECRET > f; commit; git tag -am SECRET hidden; job true; git checkout -q main
        echo SECRET > f; commit; job true; echo public > f; git commit -qa --amend -m c; echo '!.git' > .remudaignore
        job 'git cat-file --batch-all-objects --batch | grep -ac SECRET || grep -rl SECRET . || git for-each-ref --format="%(refname)"
            git remote get-url origin; ls .git/hooks'
        git config remuda.branch other; job 'git branch'"#;
    shows(
        &Machine::with_dev(&["--workers", "1"])?,
        &[
            (
                "an unchanged project, a new commit, an amend and a branch",
                sent_objects,
                "79\n0\n0\nonly\nonly\nonly\n0\ndefault/w-1: {}, 0 of 1 file changed, with .git (0 B sent)\n",
            ),
            (
                "credentials, hooks, the stash, other branches and abandoned commits",
                secrets,
                "0\nrefs/heads/main\nhttps://git.example/web/private.git\n* main\n  other\n",
            ),
            PLANTED_HOOK_CASE,
            (
                "a job moves .git into its cache and links to it",
                "job 'mv .git ~/.cache/git; ln -s ~/.cache/git .git; touch .git/hooks/pre-commit'; job 'ls .git/hooks; git branch'",
                "* main\n",
            ),
            (
                "the next job has no --git",
                "job 'touch .git/hooks/pre-commit'; remuda run . -- sh -c 'ls -A; git init -q 2> /dev/null'; remuda run . -- ls -A",
                "README\nREADME\n",
            ),
            (
                "within a lease, a hook stays and a commit is undone",
                "git config user.name a; git config user.email a@example.com
                remuda acquire -- sh -c 'export REMUDA_GIT=1
                    remuda exec . -- sh -c \"echo job > README; git commit -qam job; touch .git/hooks/mine\"
                    remuda exec . -- sh -c \"git log --format=%s; git status -s; ls .git/hooks\"'",
                "c\nmine\n",
            ),
        ],
    )
}

#[test]
fn git_accepts_the_repository_under_every_containment() -> Result<()> {
    for containment in ["namespaces", "off"] {
        let machine = Machine::with_dev_in(&[("REMUDA_AGENT__CONTAINMENT", containment)], &["--workers", "1"])?;
        shows(&machine, &[EVERYDAY_CASE])?;
    }
    let Some(host) = RootHost::with_dev(None)? else { return Ok(()) };
    host.shows(&[(
        "a fresh root without git",
        "git branch -M main; remuda run --git --wait 20s . -- sh -c 'cat .git/HEAD; stat -c %U . .git'",
        "ref: refs/heads/main\nroot\nroot\n",
    )])
}

#[test]
fn the_previous_release_takes_a_repository_and_sends_projects() -> Result<()> {
    let script = Path::new(&std::env::var("CARGO_MANIFEST_DIR")?).join("../.ci/releases");
    let found = Command::new(script).args(["find", "382ab7a2"]).output()?;
    if !found.status.success() {
        let why = String::from_utf8_lossy(&found.stderr);
        ensure!(std::env::var_os("CI").is_none(), "{why}");
        eprintln!("skipped: {why}");
        return Ok(());
    }
    let earlier = Path::new(String::from_utf8(found.stdout)?.trim()).join("remuda");
    let mut machine = Machine::bare()?;
    let program = machine.path("bin/remuda");
    machine.ok(&format!("mv {0} {0}.new; ln -s {1} {0}", program.display(), earlier.display()))?;
    machine.start_dev(&["--workers", "1"])?;
    machine.ok(&format!("mv {0}.new {0}", program.display()))?;
    let (name, planted, left) = PLANTED_HOOK_CASE;
    let note = "remuda: the agent of default/w-1 runs an earlier release{}\n";
    shows(
        &machine,
        &[
            (
                "an earlier agent",
                "git tag -am 1 v1; grow 1; job 'git status -s; git describe --dirty; git fsck'; remuda run -t -- test -t 1",
                &format!("{note}v1-1-g{{}}\n"),
            ),
            (name, planted, &format!("{note}{note}{left}")),
        ],
    )?;
    let earlier_client = format!("for text in 1 2; do echo $text > f; {} run . -- cat f; done", earlier.display());
    Machine::with_dev(&["--workers", "1"])?.shows(&[("an earlier client", &earlier_client, "1\n2\n")])
}
