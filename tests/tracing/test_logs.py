"""Tests that searching the logs for a job's id finds that job's lines."""

import json

import pytest

from remuda_testbed import Dev, until

# This id looks like the end of a span, further fields and a format string.
ODD_JOB = 'x"}: job="other" {0} %s \\n'
POOL = """
[[pool]]
name = "logs"
cleaning.attempts = 1
cleaning.hooks.clean = { command = ["sh", "-c", "case $REMUDA_JOB in x*) exit 1; esac"] }
"""
ROUTINE = ["lease opened", "job started", "lease closed", "run started", "run ended"]


def is_about(line: str, job: str, log_format: str) -> bool:
    if log_format == "text":
        return f" job={json.dumps(job)}" in line and 'worker="pools/logs/workers/w"' in line
    entry = json.loads(line)
    wanted = {"job": job, "worker": "pools/logs/workers/w"}.items()
    return any(wanted <= fields.items() for fields in [entry["fields"], *entry.get("spans", [])])


@pytest.mark.parametrize(("log_format", "level"), [("text", "info"), ("json", "info"), ("text", "warn")])
def test_agent_names_the_job_in_its_lines(log_format: str, level: str) -> None:
    with Dev(workers=1) as dev:
        dev.run("pool", "apply", "-f", dev.file("pool.toml", POOL))
        dev.environment |= {"REMUDA_LOG_FORMAT": log_format, "REMUDA_LOG": level}
        agent = dev.agent("w", pool="logs")
        dev.until("logs/w", "AVAILABLE")

        def search(job: str, message: str) -> list[str]:
            complete_lines = agent.log.read_text().split("\n")[:-1]
            return [line for line in complete_lines if message in line and is_about(line, job, log_format)]

        for job in ["other", ODD_JOB]:
            dev.run("run", "--pool", "logs", "--job", job, "--", "true")
        agent.says("cleaning step failed")
        (failure,) = until(lambda: search(ODD_JOB, "cleaning step failed"), what="the job's failed step")
        assert '"clean"' in failure
        assert not search("other", "cleaning step failed")

        if level == "info":
            until(lambda: search(ODD_JOB, ROUTINE[-1]), what="the end of the cleaning run")
            assert [len(search(ODD_JOB, message)) for message in ROUTINE] == [1] * len(ROUTINE)
            assert len(search("other", "job started")) == 1


def test_replica_names_the_job_in_its_lines() -> None:
    with Dev(workers=1, REMUDA_LOG="info,openraft=warn") as dev:
        dev.run("run", "--job", ODD_JOB, "--", "true")
        (log,) = (dev.data / "logs").glob("replica*.log")

        def has_all_lines() -> bool:
            found = "\n".join(line for line in log.read_text().splitlines() if f"job={json.dumps(ODD_JOB)}" in line)
            return all(text in found for text in ["acquire{", "return{", "AVAILABLE", "CLEANING"])

        until(has_all_lines, what="the job's calls and transitions")
