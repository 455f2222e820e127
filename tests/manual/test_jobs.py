"""Runs the shell examples for people who run jobs."""

import json
import re

from remuda_testbed import until


def test_getting_started(reader):
    reader.open("getting-started.md")
    assert re.fullmatch(r"hello from pools/default/workers/w-\d\n", reader.run("echo hello"))
    assert "/workers/w-1/returns/" in reader.run("touch /tmp/leftover")
    assert reader.run("echo gone") == "gone\n"

    status, output = reader.attempt(reader.block("900TB"))
    assert (status, "DISK_LOW" in output) == (10, True), output
    reader.wait_for("default/w-2", "MAINTENANCE")
    reader.run("256MiB")
    reader.wait_for("default/w-2", "AVAILABLE")

    project = reader.shell(f"({reader.block('git init')}pwd)").strip()
    assert "check.c" in reader.type("run . -- make", project)
    reader.type("Adds up", project)
    reader.wait_until_idle()
    assert re.findall(r"\w+\.c\b", reader.type("--fetch", project)) == ["cart.c"]
    assert reader.read(f"{project}/report.txt") == "passed\n"

    leader = reader.query("cluster status")["leaderId"]
    reader.type("--detach")
    reader.type("cluster transfer")
    assert reader.query("cluster status")["leaderId"] != leader
    assert reader.type("logs -f") == "finished\n"


def create_project(reader, recipe):
    """Create a git repository in the directory `project`, in which `make` runs `recipe` for every target."""
    reader.shell("git init -q -b main project")
    reader.machine.file("project/Makefile", f"all test check package:\n\t@{recipe}\n")


def test_running_jobs(reader):
    reader.open("guides/running-jobs.md")
    create_project(reader, "mkdir -p build && echo made $@ | tee build/report.xml")
    assert reader.type("uname -a").startswith("Linux ")
    assert reader.type("# in a copy of your project", "project") == "made test\n"

    reader.shell(f"(cd project\n{reader.block('remuda exec')})")
    assert reader.read("project/report.xml") == "made all\n"

    reader.run("REMUDA_LEASE")
    reader.wait_for(reader.shell('unset REMUDA_LEASE; echo "$worker"').strip(), "AVAILABLE")

    documented = json.loads(reader.block("exitStatus"))
    command = "remuda run --job build-17 --selector gpu=h100 --wait 0s --status-file status.json -- true"
    assert reader.attempt(command)[0] == 125
    written = json.loads(reader.read("status.json"))
    written["failure"]["message"] = ".."
    assert documented.pop("failure").items() <= written["failure"].items()
    assert documented.items() <= written.items()


def test_managing_jobs(reader):
    reader.open("guides/managing-jobs.md")
    reader.shell("remuda run --detach --job make-k3f9 -- sh -c 'touch mine; echo building; exec sleep 600'")
    assert "make-k3f9" in reader.type("# list")
    assert "default/w-" in reader.type("# show")
    until(lambda: reader.type("# print") == "building\n", what="the job's output")
    # `script` gives the shell a terminal.
    assert "mine" in reader.shell(f"echo 'ls; exit' | script -qec '{reader.line('# open')}' /dev/null")
    reader.type("# stop")
    until(lambda: reader.job_state("make-k3f9") == "STOPPED", what="the job to stop")

    create_project(reader, "true")
    reader.script("project/soak.sh", "mkdir reports; echo soaked | tee reports/log")
    assert "soaked\n" in reader.shell(f"(cd project\n{reader.block('--detach')})")
    assert reader.read("project/results/reports/log") == "soaked\n"


def test_projects(reader):
    reader.open("guides/projects.md")
    create_project(reader, "mkdir -p build/a && echo $@ | tee -a report.xml build/a/shop.deb && ls -A . docs")
    reader.machine.file("project/.remudaignore", reader.block("!.env.test"))
    reader.shell("""(cd project; mkdir -p docs/videos; touch docs/index docs/videos/intro .env .env.test
        printf '.env*\nbuild\nreport.xml\n' >.gitignore)""")

    files = reader.type("--fetch", "project").split()
    assert {".env.test", "index", ".env", "videos"}.intersection(files) == {".env.test", "index"}
    assert reader.read("project/report.xml") == reader.read("project/build/a/shop.deb") == "check\npackage\n"

    # With a chosen job key, a new clone gets the build products of another, if it sends the same files.
    reader.shell("""cd project; git add .; git -c user.name=a -c user.email=a@example.com commit -qm first
        git branch develop; cd ..; git clone -q project clone; mkdir -p clone/docs; cp project/.env.test clone""")
    reader.machine.file("clone/Makefile", "test:\n\t@cat report.xml\n")
    reader.type("job-key", "project")
    reader.wait_until_idle()
    assert reader.type("job-key", "clone") == "test\n"

    assert "develop" in reader.shell(f"(cd project\n{reader.block('git config')}remuda run --git . -- git branch -a)")


def test_databases(reader):
    """Runs the examples that use the pool `db`. Scripts that record their arguments replace PostgreSQL's clients."""
    for program in ("psql", "createdb", "dropdb"):
        reader.script(f"bin/{program}", f'echo {program} "$@" | tee -a {reader.directory}/sql')
    reader.open("guides/databases.md")
    for name in ("pools.toml", "agent.toml", "conftest.py"):
        reader.save(name)
    reader.run("pool apply")
    reader.shell(f"{reader.line('remuda agent')} &")
    reader.wait_for("db/db-1", "AVAILABLE")
    assert "@localhost:5432 --template shop_template --owner tester shop_1\n" in reader.read("sql")

    assert re.match(r"psql -qAt postgresql://localhost:5432/shop_\d ", reader.run("PGUSER"))
    assert sorted(reader.run("--count 2").split()) == ["shop_1", "shop_2"]
    reader.machine.file("test_url.py", "def test_url(database_url): assert 'localhost:5432/shop_' in database_url")
    assert "1 passed" in reader.shell("pytest test_url.py")

    reader.open("guides/running-jobs.md")
    reader.script("suite.sh", 'echo "$REMUDA_WORKER"; exit 3')
    status, output = reader.attempt(reader.block("--stop-before-expiry"))
    assert (status, "pools/db/workers/db-" in output) == (3, True), output

    reader.open("guides/managing-jobs.md")
    reader.shell("remuda acquire --pool db/db-1 --job suite-17 --wait 1m")
    for _ in range(2):
        reader.run("--work-stopped")
    assert reader.job_state("suite-17") == "FAILED"
