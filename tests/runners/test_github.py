"""Tests GitHub scale sets against the emulator from the `scaleset` crate, with injected faults."""

import base64
import signal
import subprocess
import time

import pytest

from farm import Farm, JsonServer, readiness
from github import TOKEN, Github, Proxy
from remuda_testbed import until
from remuda_testbed.http import serving


@pytest.fixture
def proxied(farm):
    github = Github(farm)
    with serving(Proxy(github)) as proxy:
        yield github, proxy


@pytest.mark.sample
def test_more_jobs_than_workers_end_with_their_results_and_leave_no_credentials(farm):
    github = Github(farm, "--runner-group", "Linux hosts")
    engine = github.engine(
        "--group", "Linux hosts", "--labels", "remuda,linux", "--idle-timeout", "1s", scope="org/repo"
    )
    engine.says("ready")
    states = {"ok": "succeeded", "fail": "failed", "cancel": "stopped"}
    jobs = sorted((github.queue(label), states[label]) for label in ["ok", "fail", "cancel", "ok", "ok"])
    github.settles()
    assert [job for job in farm.jobs(repository="org.repo") if job[0].startswith("job-")] == jobs
    assert not [job for job in farm.query("jobs")["jobs"] if "job-key" in job["jobLabels"]], (
        "any branch may get a runner"
    )
    assert [label["name"] for label in github.ask("state")["scaleSets"][0]["labels"]] == ["remuda", "linux"]
    farm.keeps_no(TOKEN, "credentials-of-w-", "of-an-earlier-runner", base64.b64encode(b'{"emulator":"ht').decode())
    engine.stop()
    assert not github.ask("state")["sessions"]


def test_a_killed_engine_is_not_kept_out_by_its_own_session(farm):
    """actions/actions-runner-controller#3351."""
    github = Github(farm)
    engine = github.engine().says("ready")
    held = github.queue("hold")
    engine.says(f"{held} of org.repo runs on").kill()
    engine = github.engine().says("ready")
    second = github.engine("--state-dir", farm.directory / "second").says(
        "waiting until the other engine's session ends"
    )
    other = github.queue("ok")
    engine.says(f"{other} of org.repo on")
    second.kill()
    farm.let_job_finish(held)
    github.settles()
    assert farm.jobs(repository="org.repo") == [(held, "succeeded"), (other, "succeeded")]


def test_a_job_of_the_previous_scale_set_does_not_keep_a_new_one_waiting(farm: Farm) -> None:
    github, state = Github(farm), f"--state-dir={farm.directory}/runners"
    engine = github.engine(state).says("ready")
    held = github.queue("hold")
    engine.says(f"{held} of org.repo runs on").stop()

    engine = github.engine(state, "--labels=next").says("ready")
    [scale_set] = [one["id"] for one in github.ask("state")["scaleSets"] if one["name"] == "next"]
    job = github.ask("jobs", {"scaleSetId": scale_set, "labels": ["ok"]})["runnerRequestId"]
    engine.says(f"job-{job} of org.repo on")
    farm.let_job_finish(held)
    until(lambda: (held, "succeeded") in farm.jobs())


@pytest.mark.slow
def test_a_job_is_not_ended_because_another_server_does_not_know_its_runner(farm: Farm) -> None:
    github, state = Github(farm), f"--state-dir={farm.directory}/runners"
    engine = github.engine(state).says("ready")
    held = github.queue("hold")
    engine.says(f"{held} of org.repo runs on").stop()

    engine = Github(farm, directory="other-runner").engine(state).says("ready")
    # A runner whose job is over is ended after about 70 seconds.
    with pytest.raises(AssertionError):
        until(lambda: "abandoned" in engine.log.read_text(), 80)
    farm.let_job_finish(held)
    until(lambda: (held, "succeeded") in farm.jobs())


@pytest.mark.parametrize("is_cluster_frozen", [False, True])
def test_a_job_is_remembered_once_its_start_has_been_acknowledged(farm, proxied, is_cluster_frozen):
    """GitHub names a runner's job only once, so a restarted engine can learn it only from its state file."""
    github, proxy = proxied
    engine = github.engine().says("ready")
    if is_cluster_frozen:
        proxy.before_job_started = lambda: farm.kill("replica", 1, signal.SIGSTOP)
    proxy.after_job_started_acknowledged = engine.kill
    held = github.queue("hold")
    try:
        engine.wait(60)
    finally:
        farm.kill("replica", 1, signal.SIGCONT)
    proxy.before_job_started = proxy.after_job_started_acknowledged = lambda: None
    github.engine().says(f"{held} of org.repo runs on")
    farm.let_job_finish(held)
    github.settles()
    assert farm.jobs(repository="org.repo") == [(held, "succeeded")]


def test_a_refused_removal_is_tried_again(proxied):
    github, proxy = proxied
    proxy.unnamed = {"JobStarted", "JobCompleted"}
    engine = github.engine("--on-stop", "finish").says("ready")
    stuck = github.queue("hold")
    until(lambda: github.states() == ["running"])
    engine.terminate()
    until(lambda: proxy.refused_removals)
    github.cancel(stuck)
    assert engine.wait(60) == 0
    github.settles()


def test_a_job_that_ends_long_after_the_stop_signal_leaves_nothing_behind(farm):
    github = Github(farm)
    engine = github.engine("--on-stop", "finish").says("ready")
    held = github.queue("hold")
    engine.says(f"{held} of org.repo runs on").terminate()
    engine.says("stopping after 1 job")
    # The job must outlast the ten seconds that the engine allows for unregistering runners.
    time.sleep(11)
    farm.let_job_finish(held)
    assert engine.wait(60) == 0
    github.settles()


@pytest.mark.slow
@pytest.mark.parametrize("is_start_named", [False, True])
def test_a_stuck_runner_starves_no_later_job_and_gives_up_its_worker(farm, proxied, is_start_named):
    """actions/actions-runner-controller#4307, actions/runner#4617."""
    github, proxy = proxied
    proxy.unnamed = {"JobCompleted"} if is_start_named else {"JobStarted", "JobCompleted"}
    engine = github.engine("--idle-timeout", "1s").says("ready")
    stuck = github.queue("hold")
    until(lambda: proxy.refused_removals or f"{stuck} of org.repo runs on" in engine.log.read_text())
    github.cancel(stuck)
    github.queue("ok")
    until(lambda: github.states() == ["completed", "completed"])
    until(lambda: not farm.live(), seconds=120)
    github.settles()


@pytest.mark.slow
@pytest.mark.parametrize(("label", "state", "result"), [("fail", "failed", "failed"), ("silent", "stopped", "unknown")])
def test_a_job_whose_result_is_lost_is_not_listed_as_succeeded(farm, proxied, label, state, result):
    github, proxy = proxied
    proxy.unnamed = {"JobCompleted"}
    github.engine("--idle-timeout", "1s").says("ready")
    job = github.queue(label)
    assert until(lambda: [it for it in farm.jobs(**{"job-result": result}) if it[1] != "running"], 90) == [(job, state)]
    github.settles()


@pytest.mark.slow
def test_a_premature_job_completed_does_not_end_a_running_job(farm: Farm, proxied: tuple[Github, Proxy]) -> None:
    """actions/runner#4492. The events are those of `types.go` in actions/scaleset 0.5.0."""
    github, proxy = proxied
    proxy.premature_result = "canceled"
    engine = github.engine().says("ready")
    held = github.queue("hold")
    until(lambda: proxy.refused_removals or "abandoned" in engine.log.read_text(), 120)
    assert farm.jobs().count((held, "running")) == 1
    farm.let_job_finish(held)
    until(lambda: (held, "succeeded") in farm.jobs())


def test_a_premature_job_completed_does_not_decide_the_result(farm: Farm, proxied: tuple[Github, Proxy]) -> None:
    github, proxy = proxied
    proxy.premature_result = "succeeded"
    github.engine().says("ready")
    job = github.queue("fail", "hold")
    until(lambda: (job, "running") in farm.jobs())
    farm.let_job_finish(job)
    assert until(lambda: [state for name, state in farm.jobs() if name == job and state != "running"]) == ["failed"]


def test_an_exhausted_token_is_used_again_at_its_reset_time(farm: Farm) -> None:
    """The section on rate limit errors in GitHub's "Troubleshooting the REST API"."""
    calls: list[float] = []

    def respond(_path: str, _body: object) -> tuple[int, object, dict[str, int]]:
        calls.append(time.time())
        return 403, {}, {"x-ratelimit-remaining": 0, "x-ratelimit-reset": int(calls[0]) + 5}

    with serving(JsonServer(farm, respond)) as server:
        farm.runners("github", f"{server.url}/my-org", GITHUB_TOKEN=TOKEN)
        until(lambda: len(calls) > 1, 40)
    assert calls[1] >= int(calls[0]) + 5


def test_labels_that_the_server_drops_are_not_announced(proxied):
    github, proxy = proxied
    proxy.keeps_one_label = True
    engine = github.engine("--labels", "remuda,linux").says("ready")
    engine.says("did not accept the labels linux").says("with `runs-on: remuda` run in pool")


def test_readyz_fails_while_the_runner_is_too_old(farm):
    github, admin = Github(farm), f"127.0.0.1:{next(farm.ports)}"
    (github.software / "too-old").touch()
    engine = github.engine("--admin", admin).says("ready")
    until(lambda: readiness(admin) == "[+]ci-server ok\n")
    github.queue("ok")
    engine.says("no longer accepts this version of its runner")
    assert "[-]runners fail to start" in readiness(admin)
    (github.software / "too-old").unlink()
    github.settles()
    assert readiness(admin) == "[+]ci-server ok\n"


@pytest.mark.slow
def test_no_fault_of_the_service_loses_a_job(farm):
    github = Github(farm)
    github.fault("adminConnection", status=401)
    engine = github.engine("--idle-timeout", "1s").says("ready")
    for fault in [
        lambda: github.fault("getMessage", 2, status=503),
        lambda: github.fault("acquireJobs", status=500),
        lambda: github.fault("deleteMessage", 2, status=502),
        lambda: github.fault("generateJitConfig", 2, status=500),
        lambda: github.fault("generateJitConfig", kind="rateLimit", status=403, retryAfterSecs=2, primary=False),
        lambda: github.fault("getMessage", kind="rateLimit", status=429, retryAfterSecs=1, primary=True),
        lambda: github.fault("runners", 2, status=503),
        lambda: github.ask("expire/admin-tokens", {}),
        lambda: github.ask(f"expire/queue-token/{github.set()}", {}),
        lambda: github.ask(f"expire/session/{github.set()}", {}),
    ]:
        fault()
        job = github.queue("fail")
        github.settles()
        assert farm.jobs().count((job, "failed")) == 1
    assert engine.poll() is None


@pytest.mark.slow
def test_idle_runners_are_removed(farm):
    github = Github(farm)
    engine = github.engine("--min-idle", "2")
    until(lambda: len(github.ask("state")["runners"]) == 2)
    engine.stop()
    github.settles()


def test_an_app_signs_in_and_a_wrong_token_is_named(farm):
    github, key = Github(farm, "--app-installation-id", "42"), farm.directory / "app.pem"
    subprocess.run(["openssl", "genrsa", "-traditional", "-out", key, "2048"], check=True, capture_output=True)
    app = ["--app-id", "Iv1.x", "--app-installation", "42", "--app-key-file"]
    github.engine(*app, key, GITHUB_TOKEN="").says("ready").stop()
    for words, wanted in [([], "401"), ([*app, farm.file("no.pem", "text")], "private key")]:
        status, said = farm.fails("runners", "github", f"{github.url}/my-org", *words, GITHUB_TOKEN="ghp_wrong")
        assert (status, wanted in said, "ghp_wrong" in said) == (2, True, False), said
