"""Runs a real Gitea's workflows on leased workers. Gitea's page size is four, to exercise pagination."""

import os
import re
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from farm import Farm, JsonServer, fetch
from gitea import Gitea
from remuda_testbed import until
from remuda_testbed.http import serving

WAITS = 'echo begun; until [ -e "$HOME/go" ]; do sleep 0.1; done; echo ended'


def test_jobs_end_as_their_workflows_say_and_are_listed_by_their_names(farm):
    gitea = Gitea(farm, below="/git")
    url, admin = gitea.repository("boss/app"), f"127.0.0.1:{next(farm.ports)}"
    token = gitea.new_token("write:repository")
    engine = gitea.engine(farm, f"{url}.git/", "--labels", "linux, remuda", "--admin", admin, token=token).says("ready")
    gitea.push(
        "boss/app",
        build={"run": "setsid sleep 600 >/dev/null 2>&1 &", "strategy": {"matrix": {"n": [1, 2, 3]}}},
        lint={"run": "false", "runs-on": ["remuda", "linux"]},
        deploy={
            "run": "env; cat /proc/*/cmdline; grep -o '\"token[^,}]*' ~/runner/.runner",
            "name": "Déploy it",
            "needs": "build",
        },
        never={"run": "true", "needs": "lint"},
    )
    builds = [f"build ({n})" for n in [1, 2, 3]]
    green = [(name, "success") for name in [*builds, "Déploy it"]]
    gitea.ends("boss/app", *green, ("lint", "failure"), ("never", "skipped"))
    farm.settles()
    assert farm.jobs(repository="boss.app") == sorted([(name, "succeeded") for name, _ in green] + [("lint", "failed")])
    assert re.search(r"^lint +failed +default/w-\d .* boss\.app$", farm.run("jobs"), re.MULTILINE)
    assert farm.run("jobs", "Déploy it").startswith("Déploy it succeeded")
    assert {one["outcome"] for one in farm.query("returns", "list")["returns"] if "outcome" in one} == {
        "JOB_OUTCOME_SUCCESS"
    }
    assert not re.search("JOB_DESCRIBED.* job=w-", farm.run("events")), "it is found by its name all the time"
    assert not gitea.runners()
    assert 'remuda_runners_ended_total{result="job"} 5' in fetch(f"http://{admin}/metrics")
    assert fetch(f"http://{admin}/readyz")

    seen = gitea.output("boss/app", [name for name, _ in gitea.jobs("boss/app")].index("Déploy it"))
    own = re.findall(r'"token":"(\w+)"', seen)[-1]
    registration = gitea.api("repos/boss/app/actions/runners/registration-token", {})["token"]
    assert [seen.count(secret) for secret in [own, token, registration]] == [1, 0, 0]
    farm.keeps_no(own, token, registration)

    gitea.push("boss/app", other={"run": "true", "runs-on": "ubuntu-latest"})
    engine.says("other is left to other runners: it runs on ubuntu-latest, and --labels has linux, remuda")
    assert not farm.live()


@pytest.mark.skipif(os.geteuid() != 0, reason="jobs keep caches only where they have users of their own")
@pytest.mark.sample
def test_a_repository_can_be_given_its_own_caches_and_has_a_fresh_runner(new_farm):
    farm = new_farm(workers=1)
    farm.run("pool", "update", "default", "--set", "faults.job_key=repository")
    gitea = Gitea(farm)
    gitea.repository("web/shop"), gitea.repository("web/blog")
    token = gitea.new_token("write:repository,write:organization")
    gitea.engine(farm, f"{gitea.url}/web", token=token).says("ready")
    # The runner clones actions into its work directory, next to the files of jobs.
    kept = ["~/.cache/warm", '"$RUNNER_TOOL_CACHE/go"', "~/runner/work/an-action/.git"]
    spoil = 'echo "exit 9" > "$REMUDA_FOLDER/gitea-runner"'
    gitea.push("web/shop", first=f"mkdir -p {' '.join(kept)} ~/runner/work/a-job; {spoil}")
    gitea.ends("web/shop", ("first", "success"))
    gitea.push("web/blog", other=" && ".join(f"test ! -e {path}" for path in kept))
    gitea.push("web/shop", second=f"ls -d {' '.join(kept)} && test ! -e ~/runner/work/a-job")
    gitea.ends("web/blog", ("other", "success"))
    gitea.ends("web/shop", ("first", "success"), ("second", "success"))
    farm.settles()


@pytest.mark.skipif(os.geteuid() != 0, reason="jobs keep caches only where they have users of their own")
def test_a_runner_for_any_repository_gets_no_repositorys_caches(new_farm: Callable[..., Farm]) -> None:
    farm = new_farm(workers=1)
    farm.run("pool", "update", "default", "--set", "faults.job_key=repository")
    gitea = Gitea(farm)
    gitea.repository("web/shop")
    # The jobs are already waiting, so the runners are started for them.
    check = "test ! -e ~/.cache/mark && touch ~/.cache/mark"
    gitea.push("web/shop", first=check, second=check)
    token = gitea.new_token("write:repository,write:organization")
    gitea.engine(farm, f"{gitea.url}/web", "--min-idle=1", "--max=1", token=token)
    gitea.ends("web/shop", ("first", "success"), ("second", "success"))


@pytest.mark.skipif(os.geteuid() != 0, reason="jobs keep caches only where they have users of their own")
def test_no_job_leaves_a_cache_because_gitea_chooses_a_runners_branch(new_farm: Callable[..., Farm]) -> None:
    farm = new_farm(workers=1)
    gitea = Gitea(farm)
    gitea.engine(farm, gitea.repository("boss/app"))
    gitea.push("boss/app", first="touch ~/.cache/poison", then={"run": "test ! -e ~/.cache/poison", "needs": "first"})
    gitea.ends("boss/app", ("first", "success"), ("then", "success"))


def test_the_runner_gets_the_users_configuration_and_its_repository_can_be_renamed(farm, gitea):
    """go-gitea/gitea#39249."""
    config = """
        runner: {capacity: 8, labels: [other], file: elsewhere, envs: {GO_VERSION: 1.20, QUOTED: "it's $HOME"}}
        cache:
          external_server: http://cache.example/
        host:
    """
    engine = gitea.engine(farm, gitea.repository("boss/app"), "--config", farm.file("config.yaml", config))
    gitea.push("boss/app", long=f'echo "$GO_VERSION $QUOTED"; cat ~/runner/config.yaml; {WAITS}')
    engine.says("long of boss.app runs on")
    gitea.api("repos/boss/app", {"name": "shop"}, "PATCH")
    farm.let_job_finish("long")
    gitea.ends("boss/shop", ("long", "success"))
    output = gitea.output("boss/shop")
    assert "1.20 it's $HOME" in output
    assert '"cache":{"external_server":"http://cache.example/"}' in output
    assert not re.search('"(capacity|labels|file)"', output)
    farm.settles()
    assert (farm.jobs(), gitea.runners()) == ([("long", "succeeded")], [])


@pytest.mark.parametrize("version", ["11.0.1+gitea-1.22.0", "1.21.11-1"])
def test_forgejo_is_named_as_unsupported(farm, version):
    paths = {"/api/v1/version"} if "+" in version else {"/api/v1/version", "/api/forgejo/v1/version"}
    forgejo = JsonServer(farm, lambda path, _: (200, {"version": version}) if path in paths else (404, {}))
    with serving(forgejo):
        status, said = farm.fails("runners", "gitea", f"{forgejo.url}/boss/app", GITEA_TOKEN="secret")
    assert (status, "is a Forgejo server" in said, "1.25" in said) == (2, True, False), said


def test_a_job_outlasts_its_engine_the_leader_its_agent_and_the_server(new_farm):
    farm = new_farm(replicas=3, workers=1)
    gitea = Gitea(farm)
    gitea.repository("boss/app")
    engine = gitea.engine(farm, gitea.url)
    gitea.push("boss/app", long=WAITS, after={"run": "true", "needs": "long"})
    engine.says("long of boss.app runs on default/w-1")
    status, said = farm.fails("runners", "gitea", gitea.url, GITEA_TOKEN=gitea.token)
    assert (status, "another `remuda runners` is using" in said) == (1, True)
    engine.kill()
    farm.kill("replica", farm.leader())
    assert farm.kill("agent", 1)
    gitea.process.kill()
    engine = gitea.engine(farm, gitea.url).says("Connection refused")
    gitea.start()
    engine.says("ready").stop()
    engine.says("left running: 1 runner")
    gitea.engine(farm, gitea.url)
    farm.let_job_finish("long")
    gitea.ends("boss/app", ("long", "success"), ("after", "success"))
    assert re.search("begun\n.*ended\n", gitea.output("boss/app", 0))
    farm.settles()
    assert (farm.jobs(), gitea.runners()) == ([("after", "succeeded"), ("long", "succeeded")], [])


def test_cancelled_jobs_keep_no_worker_and_no_place_in_the_queue(new_farm):
    """actions/actions-runner-controller#4091, buildkite/agent-stack-k8s#392, ChristopherHX/github-act-runner#60."""
    farm = new_farm(workers=1)
    gitea = Gitea(farm)
    gitea.engine(farm, gitea.repository("boss/app"), "--idle-timeout", "1s")
    gitea.push("boss/app", runs=WAITS, waits=WAITS)
    until(
        lambda: (
            sorted(state for _, state in farm.live()) == ["running", "waiting"] and farm.jobs(run="1", branch="main")
        )
    )
    first = until(lambda: [name for name, state in gitea.jobs("boss/app") if state == "in_progress"])[0]
    until(lambda: "begun" in gitea.output("boss/app", ["runs", "waits"].index(first)))
    gitea.push("boss/app", elsewhere={"run": "true", "runs-on": "other"})
    farm.settles()
    assert ((first, "stopped") in farm.jobs(), gitea.runners()) == (True, [])


@pytest.mark.slow
def test_a_host_that_is_gone_fails_its_job_and_no_other(new_farm):
    """actions/runner#1364, github-aws-runners/terraform-aws-github-runner#3013."""
    farm = new_farm(workers=0)
    gitea, agent = Gitea(farm, zombies="8s"), farm.agent("gone")
    engine = gitea.engine(farm, gitea.repository("boss/app"))
    gitea.push("boss/app", doomed=WAITS)
    engine.says("doomed of boss.app runs on default/gone")
    agent.kill()
    # Killing the supervisor ends the job, as losing the host would.
    ours = [
        int(words.parent.name)
        for words in Path("/proc").glob("[0-9]*/cmdline")
        if supervises(words, farm.directory / "gone")
    ]
    assert ours
    for pid in ours:
        os.kill(pid, signal.SIGKILL)
    farm.agent("other")
    gitea.ends("boss/app", ("doomed", "failure"))
    gitea.push("boss/app", next="true")
    gitea.ends("boss/app", ("doomed", "failure"), ("next", "success"))
    engine.says("was abandoned with doomed of boss.app: its host does not answer")
    until(lambda: not farm.live() and not gitea.runners())
    farm.agent("gone")
    farm.settles()


def supervises(words, state):
    try:
        return all(word in words.read_text(errors="replace") for word in ["__supervise", f"{state}/"])
    except OSError:
        return False


@pytest.mark.slow
def test_idle_runners_take_jobs_and_leave_nothing_behind(farm, gitea):
    """actions/runner#1406, go-gitea/gitea#33750."""
    gitea.repository("boss/app")
    engine = gitea.engine(farm, f"{gitea.url}/boss", "--min-idle", "1", "--on-stop", "finish", "--idle-timeout", "1s")
    first = until(lambda: [runner["name"] for runner in gitea.runners() if runner["status"] != "offline"])[0]
    drained = first.rpartition("-")[0]
    farm.run("worker", "drain", drained, "--deadline", "1h")
    until(lambda: [runner["name"].startswith(drained) for runner in gitea.runners()] == [False])
    farm.run("worker", "uncordon", drained)
    gitea.push("boss/app", short="true", long=WAITS)
    engine.says("long of boss.app runs on").says("short of boss.app on")
    engine.terminate()
    engine.says("stopping after 1 job")
    until(lambda: len(gitea.runners()) == 1)
    farm.let_job_finish("long")
    assert engine.wait(60) == 0
    gitea.ends("boss/app", ("short", "success"), ("long", "success"))
    farm.settles()
    assert not gitea.runners()


@pytest.mark.slow
def test_a_runner_that_does_not_start_says_why_and_the_job_goes_to_another_worker(new_farm):
    """actions/actions-runner-controller#4199."""
    farm = new_farm(workers=2)
    gitea = Gitea(farm)
    (gitea.software / "gitea-runner").rename(gitea.software / "real")
    picky = '#!/bin/sh\n[ "${REMUDA_WORKER##*/}" = w-2 ] || { echo "no ICU here"; exit 1; }\nexec "${0%/*}/real" "$@"\n'
    (gitea.software / "gitea-runner-1.0-linux-amd64").write_text(picky)
    (gitea.software / "gitea-runner-1.0-linux-amd64").chmod(0o755)
    (gitea.software / "gitea-runner-1.0-linux-amd64.sha256").write_text("")
    farm.run("worker", "cordon", "w-2")
    engine = gitea.engine(farm, gitea.repository("boss/app"))
    gitea.push("boss/app", build="true")
    engine.says("did not start on default/w-1: it ended with status 1. Its last output: no ICU here")
    farm.run("worker", "uncordon", "w-2")
    gitea.ends("boss/app", ("build", "success"))
    farm.settles()
    assert (farm.jobs(**{"job-result": "succeeded"}), gitea.runners()) == ([("build", "succeeded")], [])


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="its mark is in a cache")
def test_a_runner_that_misses_its_job_is_replaced(new_farm):
    """go-gitea/gitea#33492, actions/runner#3478, actions/actions-runner-controller#3420."""
    farm = new_farm(workers=1)
    gitea = Gitea(farm)
    runner = gitea.software / "gitea-runner"
    runner.rename(gitea.software / "real")
    runner.write_text(
        '#!/bin/sh\nmkdir ~/.cache/was-deaf && echo listening && exec sleep 600\nexec "${0%/*}/real" "$@"\n'
    )
    runner.chmod(0o755)
    engine = gitea.engine(farm, gitea.repository("boss/app"))
    gitea.push("boss/app", build="true")
    engine.says("has not taken the waiting job and is being replaced. Its last output: listening")
    gitea.ends("boss/app", ("build", "success"))
    farm.settles()
    assert not gitea.runners()


def test_mistakes_are_named_at_the_start_and_check_says_what_a_worker_lacks(farm, gitea):
    url, good = gitea.repository("boss/app"), {"GITEA_TOKEN": gitea.token}
    download = farm.file("gitea-runner", "")
    for words, environment, wanted in [
        ([url], {"GITEA_TOKEN": "a1" * 20}, "401"),
        ([url], {"GITEA_TOKEN": gitea.new_token("read:repository")}, "write access to `repository`"),
        ([url, "--token-file", download], {}, "--gitea-token-file"),
        ([url, "--gitea-token-file", gitea.token], {}, "--gitea-token-file: No such file"),
        ([f"{gitea.url}/boss/nothing"], good, "404"),
        ([f"{url}/actions/runs/1"], good, "is not a Gitea server"),
        (["http://git.invalid/boss"], good, "--insecure"),
        ([url.replace("//", f"//boss:{gitea.token}@")], good, "must not contain a user name or password"),
        ([url, "--software", download], good, "chmod +x"),
        ([url, "--software", farm.directory / "dev"], good, "does not contain gitea-runner"),
        ([url, "--selector", "a b c"], good, "--selector"),
        ([url, "--labels", ""], good, "--labels"),
        ([url, "--config", farm.directory / "none.yaml"], good, "No such file"),
        ([url, "--config", farm.file("broken.yaml", "runner: [")], good, "invalid YAML"),
        ([url, "--config", farm.file("list.yaml", "- runner")], good, "expected sections"),
        ([url, "--config", farm.file("text.yaml", "runner: fast")], good, "`runner` must be a section"),
        ([url, "--config", farm.file("large.yaml", "log: " + "x" * 70_000)], good, "larger than 64 KiB"),
    ]:
        status, said = farm.fails("runners", "gitea", *words, **environment)
        assert (status, wanted in said, gitea.token in said or "a1a1" in said) == (2, True, False), said

    status, said = farm.check("gitea", url, "--software", gitea.software, **good)
    assert (status, re.findall(r"^ok +(server|runner|network) ", said, re.MULTILINE)) == (
        0,
        ["server", "runner", "network"],
    ), said
    assert re.search(r"missing +fresh root .*\n +-> remuda pool update default --set root.from=host", said)
    assert re.search(r"missing +services .*\n +-> .*ubuntu-latest:docker://", said)
    status, said = farm.check("gitea", url, "--software", gitea.software, "--labels=a:docker://localhost/a", **good)
    assert (status, "FAILED   docker" in said, "missing  services" in said) == (10, True, False), said
    status, said = farm.check("gitea", url, **good)
    assert (status, "FAILED   runner      the worker has no gitea-runner" in said) == (10, True), said
    farm.settles()
    assert not gitea.runners()


@pytest.mark.skipif(os.geteuid() != 0, reason="a fresh root needs root")
@pytest.mark.slow
def test_a_server_on_loopback_is_out_of_reach_of_an_own_network_and_that_is_said(new_farm):
    farm = new_farm("--root", "host", workers=1)
    gitea = Gitea(farm)
    url = gitea.repository("boss/app")
    gitea.engine(farm, url).says("runners will not reach the CI server").stop()
    status, said = farm.check("gitea", url, "--software", gitea.software, GITEA_TOKEN=gitea.token)
    assert (status, "FAILED   network" in said, "root.network=host" in said) == (10, True, True), said
    farm.run("pool", "update", "default", "--set", "root.network=host")
    gitea.engine(farm, url)
    gitea.push("boss/app", build='test "$(id -u)" = 0 && touch /etc/mine')
    gitea.ends("boss/app", ("build", "success"), seconds=180)


def test_a_blocked_repository_starves_no_other_and_the_token_is_not_uploaded(farm):
    queue = ["big"] * 4

    def respond(path, _):
        names = queue if "status=queued" in path else []
        jobs = [
            {"id": at, "url": f"{server.url}/api/v1/repos/o/{name}/actions/jobs/{at}", "name": name}
            | {"run_id": 1, "labels": ["remuda"]}
            for at, name in enumerate(names, 1)
        ]
        if path.endswith("Register"):
            return 200, {"runner": {"id": "1", "uuid": "u", "token": "one-job"}}
        if "forgejo" in path:
            return 404, {}
        return 200, {"version": "1.25.0", "token": "registration", "jobs": jobs, "total_count": len(jobs)}

    server = JsonServer(farm, respond)
    farm.run("pool", "update", "default", "--set", 'limits=[{jobs="repository",each="repository",workers=1}]')
    software = farm.directory / "software"
    (software / "etc").mkdir(parents=True)
    farm.script("software/gitea-runner", 'echo has $(ls "${0%/*}/etc"); exec sleep 600')
    farm.file("software/etc/settings", "")
    token = farm.file("software/etc/token", "secret")

    with serving(server):
        engine = farm.runners("gitea", server.url, "--gitea-token-file", token, "--software", software, "--max=3")
        until(lambda: farm.live().count(("big", "waiting")) == 2)
        queue.append("small")
        until(lambda: "has settings" in farm.fails("logs", "small")[1], 20)
        assert farm.run("logs", "small").split() == ["has", "settings"]
        engine.says("token holds credentials")
