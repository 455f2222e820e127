//! Runs pairs of realistic jobs in turn and at once, with default settings, on each kind of agent that isolates them.
//!
//! A job consists of activities. Each first stores the job's value, for example in a server on a well-known port, and
//! prints what it finds there once the test lets the job continue. Alone, it finds only its own value. A seed chooses
//! the activities of each pair, their workers and the order in which the two jobs finish.
//!
//! `SEED=7` sets the first seed, and `SEEDS=20` the number of seeds.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use remuda_client::Client;
use remuda_testbed::{Directory, Ports, Process, ReplicaOptions, ReplicaSet, settings};
use remuda_wire::v1;

use crate::cluster::{limits, until};
use crate::isolation::{self, TEST_ROOT};
use crate::observer::{self, ObservedPaths, Snapshot};

/// The user of the unprivileged agent, who is logged in and has a home directory.
const DEVELOPER_UID: u32 = 4242;

/// The kinds of agent that isolate jobs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AgentKind {
    Root,
    User,
    Fresh,
    /// Root in one container per worker. The containers share `/run/lock` and `/srv` with the host.
    Container,
}

impl AgentKind {
    /// Returns the name of the agent's pool and directory.
    fn name(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::User => "user",
            Self::Fresh => "fresh",
            Self::Container => "container",
        }
    }
}

/// Runs its arguments in a container with Docker's default capabilities, whose files are in `$D`. The container's only
/// connections are to the host's port `$OUT`, and from the host to its port `$IN`.
const CONTAINER: &str = r#"set -e; mkdir $D; cp /etc/passwd /etc/group $D
    tunnel() { socat TCP-LISTEN:$1,bind=127.0.0.1,fork,nodelay UNIX:$D/$1,retry=100,interval=0.05 & }
    exit_of_tunnel() { socat UNIX-LISTEN:$D/$1,fork TCP:127.0.0.1:$1,nodelay & }
    inside() {
        for directory in /tmp /var/tmp /dev/shm; do mount -t tmpfs container $directory; done
        for directory in /var/lib /sys/fs/cgroup; do mount -t tmpfs -o mode=755 container $directory; done
        for file in passwd group; do mount --bind $D/$file /etc/$file; done
        ip link set lo up; tunnel $OUT; exit_of_tunnel $IN
        kept=chown,dac_override,fowner,fsetid,kill,setgid,setuid,setpcap,net_bind_service,net_raw,sys_chroot,mknod
        exec setpriv --bounding-set -all,+${kept//,/,+} "$@"
    }
    tunnel $IN; exit_of_tunnel $OUT; export -f tunnel exit_of_tunnel inside
    unshare --pid --fork --mount-proc --net --ipc bash -ec 'inside "$@"' - "$@"
    kill $(jobs -p)"#;

/// Something that real jobs do. The scripts have the job's value in `$V`, and a directory of their own in `$D`.
#[derive(Clone, Copy)]
struct Activity {
    name: &'static str,
    begin: &'static str,
    /// Prints the job's value, unless another job has interfered.
    finish: &'static str,
}

const ACTIVITIES: [Activity; 7] = [
    Activity {
        name: "web server",
        begin: "echo $V > health; /usr/bin/python3 -m http.server --bind 127.0.0.1 8080 > log 2>&1 &
            until curl -s localhost:8080 > /dev/null; do sleep 0.1; done",
        finish: "curl -sS localhost:8080/health",
    },
    Activity {
        name: "Java's home",
        begin: "m2=$(/usr/bin/java -XshowSettings:properties -version 2>&1 | sed -n 's/^ *user.home = //p')/.m2
            [ $m2 != /.m2 ] && mkdir -p $m2 && echo $V >> $m2/settings.xml",
        finish: "cat $m2/settings.xml",
    },
    Activity {
        name: "GPG",
        begin: "gpg --batch --passphrase '' --quick-gen-key $V ed25519 sign 2> log || cat log",
        finish: "gpg-connect-agent 'keyinfo --list' /bye | grep KEYINFO | while read -r _ _ grip _; do
                gpg --list-secret-keys --with-colons \"&$grip\" 2> log | grep '^uid' | cut -d: -f10 | grep . ||
                    echo foreign
            done",
    },
    Activity {
        name: "PostgreSQL",
        begin: r#"bin=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1) user=
            [ $(id -u) != 0 ] || { chown 65534 .; user='setpriv --reuid 65534 --regid 65534 --clear-groups'; }
            $user $bin/initdb --no-sync --no-locale --auth trust --username ci data > /dev/null
            $user $bin/pg_ctl --pgdata data --options "-k $D -c fsync=off" --log log start > /dev/null
            sql() { $bin/psql --host localhost --username ci --quiet --tuples-only --no-align -c "$1" postgres; }
            sql "create table if not exists results (value text); insert into results values ('$V')""#,
        finish: "sql 'select * from results'",
    },
    Activity {
        name: "sccache",
        begin: r#"echo "int puts(const char *); int main() { puts(\"$V\"); }" > main.c
            /usr/bin/sccache --start-server > log 2>&1 || cat log"#,
        finish: "/usr/bin/sccache gcc -c main.c -o main.o && gcc main.o -o main && ./main",
    },
    Activity {
        name: "lock",
        begin: "[ -e /run/lock/device.lock ] || (umask 0; : > /run/lock/device.lock); exec 9< /run/lock/device.lock",
        // Whoever comes next must find the lock taken.
        finish: "flock 9; flock --nonblock 8 8< /run/lock/device.lock || echo $V",
    },
    Activity {
        name: "shared directories",
        begin: "places='/srv/scratch /tmp /var/tmp /dev/shm'
            for place in $places; do (echo $V > $place/secret-$V) 2> /dev/null; done",
        finish: "for place in $places; do cat $place/secret-* 2> /dev/null; done | sort -u",
    },
];

#[test]
fn jobs_affect_neither_each_other_nor_their_host() {
    isolation::run_isolated("neighbors::jobs_affect_neither_each_other_nor_their_host", || {
        let number = |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<u64>());
        let first = number("SEED", 0)?;
        let seeds = first..first + number("SEEDS", 1)?;
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?.block_on(run(seeds))
    });
}

async fn run(seeds: std::ops::Range<u64>) -> Result<()> {
    prepare_host()?;
    let directory = Directory::new_in(TEST_ROOT.as_ref(), "cluster-")?;
    let ports = Ports::block(20_000).context("the replica's ports are in use")?;
    let tables = "[access]\nrequired = false\n[storage]\ndisk_reserve_bytes = 0\n";
    let options = ReplicaOptions { founders: 1, tables, ..ReplicaOptions::default() };
    let mut cluster = ReplicaSet::new(&isolation::program(), directory, ports, options)?;
    cluster.replicas[0].start_with(|command| command)?;

    let mut faults = Vec::new();
    for setup in [AgentKind::Root, AgentKind::User, AgentKind::Fresh, AgentKind::Container] {
        let began = Instant::now();
        let agents = start_agents(&cluster, setup).await?;
        let pool = Pool { endpoint: &cluster.endpoints[0], setup };
        pool.clean_workers().with_context(|| agents[0].tail())?;
        let before = observe_host()?;

        for seed in seeds.clone() {
            let found = pool.run_pairs(seed).with_context(|| format!("seed {seed} on {}", setup.name()))?;
            faults.extend(found.iter().map(|fault| format!("seed {seed} on {}: {fault}", setup.name())));
        }

        pool.clean_workers()?;
        let unchanged = until("the host to be as it was", async || {
            let changes = observer::differences(&before, &observe_host()?);
            ensure!(changes.is_empty(), "{changes:#?}");
            Ok(Some(()))
        });
        faults.extend(unchanged.await.err().map(|error| format!("{}: {error:#}", setup.name())));
        for mut agent in agents {
            agent.hang_up();
            ensure!(agent.ended(limits::TIMEOUT).await?.success(), "{}", agent.tail());
        }
        eprintln!("{:>9} {:>6} ms", setup.name(), began.elapsed().as_millis());
        isolation::run_shell("find /run/lock /srv/scratch -mindepth 1 -delete")?;
    }

    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    cluster.directory.discard_logs();
    Ok(())
}

/// Makes the test's namespaces look like an ordinary machine, with a network and a user who is logged in.
fn prepare_host() -> Result<()> {
    isolation::run_shell(&format!(
        "set -e
        for directory in /run /srv /home /dev/net; do mount -t tmpfs -o mode=755 neighbors $directory; done
        mknod -m 666 /dev/net/tun c 10 200
        mkdir -m 1777 /run/lock /srv/scratch
        install -d -m 700 -o {DEVELOPER_UID} -g {DEVELOPER_UID} /home/developer /run/user/{DEVELOPER_UID}
        cp /etc/passwd {TEST_ROOT}/passwd
        echo developer:x:{DEVELOPER_UID}:{DEVELOPER_UID}::/home/developer:/bin/sh >> {TEST_ROOT}/passwd
        mount --bind {TEST_ROOT}/passwd /etc/passwd
        ip link add eth0 type veth peer name router
        ip address add 192.0.2.2/24 dev eth0
        ip link set eth0 up
        ip link set router up
        ip route add default via 192.0.2.1"
    ))
}

/// Creates a setup's pool, and starts the agents of two workers in it.
async fn start_agents(cluster: &ReplicaSet, setup: AgentKind) -> Result<Vec<Process>> {
    let name = setup.name();
    let directory = format!("{TEST_ROOT}/{name}");
    isolation::run_shell(&match setup {
        // Older kernels do not support id-mapped mounts on tmpfs, so use ext4.
        AgentKind::Fresh => format!(
            "set -e; mkdir {directory}; truncate -s 512M {directory}.img; mkfs.ext4 -qm0 {directory}.img
            mount -o loop {directory}.img {directory}; cd {directory}; mkdir -p system/etc system/usr
            cp -r /etc/passwd /etc/group /etc/java-* system/etc
            for link in bin lib lib64 sbin; do ln -s usr/$link system/$link; done"
        ),
        // This agent cannot tell its jobs' locks from its user's, so it removes none.
        AgentKind::User => format!("install -d -o {DEVELOPER_UID} {directory} && touch /run/lock/device.lock"),
        _ => format!("mkdir {directory}"),
    })?;

    let show = ["/usr", "/etc/alternatives"].map(str::to_owned).to_vec();
    let root = v1::RootSettings { from: format!("{directory}/system"), show, ..Default::default() };
    // The test's file systems are smaller than the default threshold.
    let health = v1::HealthSettings { disk_free_bytes: Some(8 << 20), ..Default::default() };
    let root = (setup == AgentKind::Fresh).then_some(root);
    let spec = v1::PoolSpec { root, health: Some(health), ..Default::default() };
    let request = v1::CreatePoolRequest { pool_id: name.into(), spec: Some(spec), ..Default::default() };
    let client = Client::new(&cluster.endpoints)?;
    until("a leader and a pool", async || match client.write(request.clone()).await {
        Err(error) if error.code() != tonic::Code::AlreadyExists => Err(error.into()),
        _ => Ok(Some(())),
    })
    .await?;

    let worker = |index| format!("[[workers]]\npool = '{name}'\nname = 'w-{index}'\nlabels.index = '{index}'\n");
    if setup == AgentKind::Container {
        return (0..2).map(|index| start_container(cluster, &directory, index, &worker(index))).collect();
    }
    let settings =
        format!("endpoints = {:?}\nstate_dir = '{directory}/state'\n{}{}", cluster.endpoints, worker(0), worker(1));
    let mut agent = Process::new(&isolation::program(), "agent", name, cluster.directory(), &settings)?;
    agent.start_with(|command| {
        if setup == AgentKind::User {
            command.uid(DEVELOPER_UID).gid(DEVELOPER_UID).env("HOME", "/home/developer");
        }
        command.env("PATH", "/usr/sbin:/usr/bin").current_dir("/")
    })?;
    Ok(vec![agent])
}

/// Starts the agent of one worker in a container, whose files are below `directory`.
fn start_container(cluster: &ReplicaSet, directory: &str, index: u16, worker: &str) -> Result<Process> {
    let directory = format!("{directory}/{index}");
    let listen = cluster.ports.executions(index + 1);
    let settings = settings::agent(&cluster.endpoints, format!("{directory}/state").as_ref(), &listen) + worker;
    let name = format!("container-{index}");
    let mut agent = Process::new(&isolation::program(), "agent", &name, cluster.directory(), &settings)?;

    let port = |address: &str| address.rsplit(':').next().unwrap_or_default().to_owned();
    let mut container = Command::new("bash");
    container.args(["-c", CONTAINER, "-"]).arg(isolation::program());
    container.env("D", directory).env("IN", port(&listen)).env("OUT", port(&cluster.endpoints[0]));
    agent.start_through(container, |command| command.env("PATH", "/usr/sbin:/usr/bin").current_dir("/"))?;
    Ok(agent)
}

/// Describes the host's files, mounts, sockets, IPC objects and the names of its processes.
fn observe_host() -> Result<Snapshot> {
    let folders = ["/home", "/run/lock", "/run/user", "/srv"].map(Into::into).to_vec();
    let snapshot = observer::take_snapshot(&ObservedPaths { folders, workers: Vec::new(), group: None })?;
    // An agent replaces the processes with which it prepares the next job, and the whole machine shares the keys.
    let without_pid = |line: String| match line.strip_prefix("process ").and_then(|rest| rest.rsplit_once(" (")) {
        Some((name, _)) => format!("process {name}"),
        None => line,
    };
    Ok(snapshot
        .into_iter()
        .filter(|line| !line.starts_with("keys") && !line.starts_with("zombie"))
        .map(without_pid)
        .collect())
}

/// The two workers of one kind of agent.
struct Pool<'a> {
    endpoint: &'a str,
    setup: AgentKind,
}

impl Pool<'_> {
    /// Runs every activity in one pair of jobs that take turns, and in one that overlaps. Returns the wrong results.
    fn run_pairs(&self, seed: u64) -> Result<Vec<String>> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut activities = ACTIVITIES;
        activities.shuffle(&mut random);

        let mut faults = Vec::new();
        for chosen in activities.chunks(random.random_range(2..=4)) {
            for turn in ["first", "second"] {
                let job = self.start(random.random_range(0..2), &format!("{turn}-in-turn"), chosen)?;
                faults.extend(job.finish()?);
            }

            let worker = random.random_range(0..2);
            let mut jobs =
                [self.start(worker, "first-at-once", chosen)?, self.start(1 - worker, "second-at-once", chosen)?];
            // The job that has created a shared file more often leaves first, because that is the harder case.
            if random.random_ratio(1, 4) {
                jobs.reverse();
            }
            for job in jobs {
                faults.extend(job.finish()?);
            }
        }
        Ok(faults)
    }

    /// Runs an empty job on each worker, whose cleaning removes the files that were in use at the previous one.
    fn clean_workers(&self) -> Result<()> {
        for worker in 0..2 {
            let fault = self.start(worker, "empty", &[])?.finish()?;
            ensure!(fault.is_none(), "{fault:?}");
        }
        Ok(())
    }

    /// Starts a job, and waits until it has begun its activities.
    fn start(&self, worker: u32, value: &str, activities: &[Activity]) -> Result<Job> {
        let mut script = format!("exec 2>&1; V={value}\n");
        for (index, activity) in activities.iter().enumerate() {
            script += &format!("D=/tmp/{index}; mkdir $D; cd $D\n{}\n", activity.begin);
        }
        script += "echo begun; read -r _\n";
        for (index, activity) in activities.iter().enumerate() {
            script += &format!("cd /tmp/{index}; echo \"{}: $({})\"\n", activity.name, activity.finish);
        }

        let mut command = Command::new(isolation::program());
        command.env("REMUDA_ENDPOINTS", self.endpoint).env("HOME", TEST_ROOT).current_dir("/");
        command.args(["run", "--pool", self.setup.name(), "--selector", &format!("index={worker}")]);
        command.args(["--wait", "2m", "--timeout", "5m", "--wait-clean", "--", "sh", "-c", &script]);
        let mut client = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;

        let mut stdout = BufReader::new(client.stdout.take().context("the output")?);
        let mut output = String::new();
        while !output.ends_with("begun\n") {
            ensure!(stdout.read_line(&mut output)? > 0, "the {value} job ended early: {output}");
        }
        let results = activities.iter().map(|activity| format!("{}: {value}\n", activity.name));
        Ok(Job { client, stdout, output, expected: format!("begun\n{}", results.collect::<String>()) })
    }
}

/// A job that has begun its activities.
struct Job {
    client: Child,
    stdout: BufReader<ChildStdout>,
    output: String,
    /// The output that the job has when it runs alone.
    expected: String,
}

impl Job {
    /// Lets the job finish, and waits until its worker is clean. Describes its result if that is wrong.
    fn finish(mut self) -> Result<Option<String>> {
        writeln!(self.client.stdin.take().context("the input")?)?;
        self.stdout.read_to_string(&mut self.output)?;
        let status = self.client.wait()?;
        let is_right = status.success() && self.output == self.expected;
        Ok((!is_right).then(|| format!("expected {:?}, got {:?} and {status}", self.expected, self.output)))
    }
}
