"""Tests common operator tasks by following the steps in `docs/operations/console.md`.

Each click targets visible text, so a test fails if a user could not find the next step.
"""


def test_a_job_that_waits_is_helped(cluster, console):
    cluster.agent("card-1", card="u250")
    cluster.until("default/card-1", "AVAILABLE")
    cluster.run("worker", "maintenance", "default/card-1", "--reason", "new card", "--actor", "bob")
    job = cluster.job("synthesis", "true", selector="card=u250")
    console.go("#/")
    console.shows("synthesis waits for card=u250")
    console.click("main a", "See who waits")
    console.shows("1 worker would fit, but none is in use: 1 maintenance.")
    console.click("main a", "See the one out of use")
    console.shows("(new card)")
    console.click("main button", "Resume…")
    console.give_name("bob")
    console.click("dialog button", "Resume")
    assert job.wait(30) == 0
    console.shows("No jobs are waiting")


def test_a_sick_host_goes_out_of_service_and_comes_back(cluster, console):
    workers = ["rack-7-a", "rack-7-b"]
    cluster.agent(*workers, rack="7", host="vm-7")
    for worker in workers:
        cluster.until(f"default/{worker}", "AVAILABLE")
    job = cluster.job("goes-on", "sleep", "600", selector="rack=7")
    # A job on another host must not be matched just because it has the same name as this host.
    cluster.agent("rack-8-a", rack="8")
    cluster.until("default/rack-8-a", "AVAILABLE")
    other = cluster.job("vm-7", "sleep", "600", selector="rack=8")
    cluster.until("default/rack-8-a", "BUSY")
    console.go("#/")
    console.click("button", "Find a worker, job, host or pool")
    console.type("goes-on")
    console.click("dialog a", "goes-on")
    console.shows("goes-on has run for")
    console.click("main a", "host vm-7")
    console.shows("For host vm-7:")
    console.click("main button", "Maintenance…")
    console.shows("1 job keeps running; each worker goes to Maintenance after its return.")
    console.click("dialog label", "Reason")
    console.type("disk errors")
    console.give_name("bob")
    console.click("dialog button", "Maintenance")
    console.shows("goes-on, then Maintenance by bob (disk errors)")
    job.terminate()
    job.wait(60)
    other.terminate()
    other.wait(60)
    for worker in workers:
        assert cluster.until(f"default/{worker}", "MAINTENANCE")["maintenance"]["actorReason"] == "disk errors"
    # The page highlights the recommended action once it applies to all of the workers.
    console.click("main button.primary", "Resume…")
    console.click("dialog button", "Resume")
    for worker in workers:
        cluster.until(f"default/{worker}", "AVAILABLE")
    console.until("[...document.querySelectorAll('.rows .tr')].every((row) => row.textContent.includes('Available'))")


def test_the_pool_that_needs_two_more_workers_is_named(cluster, console):
    cluster.run("pool", "create", "small", "--set", "hosts.max_wait=1s")
    cluster.agent("small-1", pool="small")
    cluster.until("small/small-1", "AVAILABLE")
    jobs = [cluster.job(f"build-{number}", "sleep", "600", pool="small") for number in range(3)]
    console.go("#/")
    console.shows("small has too few workers.")
    console.shows("small has no worker to spare. 2 jobs wait")
    cluster.agent("small-2", "small-3", pool="small")
    console.hides("small has too few workers.")
    for job in jobs:
        job.terminate()
        job.wait(60)
