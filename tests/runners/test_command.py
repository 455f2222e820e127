"""Any runner that does one job and exits, as GitLab's `run-single` does."""

from farm import until

# It waits for a job; at QUIT it leaves, unless it has one.
RUNNER = """trap 'quit=1' QUIT; echo "$RUNNER_NAME has $GIVEN"
until [ -s job ]; do [ -z "$quit" ] || exit 0; sleep 0.1; done; exit $(cat job)"""


def test_so_many_runners_wait_and_each_lease_has_one_job(farm):
    words = ["command", "--count", "2", "--stop-signal", "quit", "--env", "GIVEN", "--", "sh", "-c", RUNNER]
    engine = farm.runners(*words, GIVEN="this")

    def waiting():
        names = [name for name, state in farm.live() if name.startswith("w-")]
        return (
            len(names) == len(farm.live()) == 2
            and all("has this" in farm.fails("logs", name)[1] for name in names)
            and names
        )

    first, second = until(waiting)
    engine.kill()
    engine = farm.runners(*words, GIVEN="this").says("ready")
    assert waiting() == [first, second]
    farm.fails("exec", first, "--", "sh", "-c", "echo 0 > job")
    until(lambda: (first, "succeeded") in farm.jobs())
    farm.run("stop", second)
    engine.says(f"{second} on default/{second[:3]} is given up")
    until(waiting)
    engine.stop()
    farm.settles()
    assert sorted(state for _, state in farm.jobs()) == ["stopped", "succeeded", "succeeded", "succeeded"]


def test_a_program_that_is_not_there_is_tried_ever_more_rarely(farm):
    engine = farm.runners("command", "--", "gitlab-runner-that-is-not-there").says("Next try in 4 s")
    assert engine.log.read_text().count("NOT_FOUND") == 3
    engine.stop()
    farm.settles()
    status, said = farm.fails("runners", "check", "command", "--", "gitlab-runner-that-is-not-there")
    assert (status, "the worker has no gitlab-runner-that-is-not-there" in said) == (10, True), said
