//! Tests fresh roots from a job's point of view: it can install packages, add users and start daemons, and the next job
//! sees none of it.
//!
//! Many cases come from bug reports against other container engines. Configuring roots is tested in
//! `templates.rs`.

pub(crate) mod faults;
pub(crate) mod limits;
pub(crate) mod templates;
pub(crate) mod waiting;

use anyhow::Result;

use crate::fixture::root_host::RootHost;

#[test]
fn job_is_root_in_its_own_isolated_system() -> Result<()> {
    let Some(host) = RootHost::with_dev(None)? else { return Ok(()) };
    host.shows(&[
        (
            "who and where",
            "job 'id -un; pwd; hostname; echo $HOME $TMPDIR $DEBIAN_FRONTEND; hostname -i'; fact root",
            "root\n/work\nw-1\n/root /tmp noninteractive\n127.0.1.1\n{}/system as of 20{}Z; own network{}\n",
        ),
        (
            "the next job finds nothing, and neither does the template",
            "job 'echo x > /etc/mine; rm /bin/vi; echo ann:x:7:7::/: >> /etc/passwd; mkdir /x; mount -t tmpfs x /x; touch /tmp/t /run/r ~/h; setsid sleep 999 &'
            job 'ls /etc/mine /bin/vi /x /tmp/t /run/r ~/h 2> /dev/null; grep -c ann /etc/passwd; pidof sleep'; ls ~/system/etc",
            "/bin/vi\n0\ngroup\npasswd\n",
        ),
        (
            "the commands of a lease share the root, with its daemons",
            "remuda acquire -- bash -c 'remuda exec -- sh -c \"echo hello > /etc/mine; httpd -p 80 -h /etc\"
                remuda exec -- wget -qO- http://localhost/mine
                remuda cp README :/usr/share/; remuda cp :/etc/mine .; cat mine; remuda exec -- cat /usr/share/README'",
            "hello\nhello\nx\n",
        ),
        (
            "a shell has a terminal with a name, and job control",
            // Keep stdin open. At end of input, `script` types a key whose echo could precede any line of output.
            "when '[ -e ended ]' | (typed \"remuda shell -- sh -ic 'tty; echo tty > /dev/tty; set -o | grep monitor'\"; touch ended) |
                tr -s ' ' | grep -ao '/dev/pts/0\\|^tty\\|monitor on'",
            "/dev/pts/0\ntty\nmonitor on\n",
        ),
        (
            "another user reads the project and writes to /dev/stdout",
            "remuda run . -- su joe -c 'cat README > /dev/stdout; echo e > /dev/stderr' 2>&1 | sort",
            "e\nx\n",
        ),
        (
            "the project's files do not keep the owner that the last job gave them",
            "mkdir src; touch src/main; ln -s main src/link; commit; remuda run . --wait-clean -- chown -Rh 1000:1000 /work
            remuda run . -- stat -c %u:%g . README src src/main src/link | uniq",
            "0:0\n",
        ),
        (
            "an archive with the owners of a large company",
            "mkdir big; touch big/f; tar --owner=806984 --group=89939 -cf big.tar big; commit
            remuda run . -- sh -c 'tar -xf big.tar -C /tmp && stat -c %u:%g /tmp/big/f'",
            "806984:89939\n",
        ),
        (
            "a folder of the template is renamed, /etc/hosts is replaced, /tmp is emptied",
            "job 'i=$(stat -c %i /usr/share/doc); mv /usr/share/doc /usr/doc; [ $i = $(stat -c %i /usr/doc) ] && echo renamed
                sed -i s/w-1/db/ /etc/hosts && rm -rf /tmp/* /var/tmp/* ~/.cache && grep -c db$ /etc/hosts'",
            "renamed\n1\n",
        ),
        (
            "orphans are reaped, and signals to everybody end neither the root nor the command",
            "job '(true &); kill 1; kill -9 1; trap : TERM; kill -TERM -1; sleep 0.2
                while ps -o stat | grep -q Z; do sleep 0.05; done; exit 7'; echo $?",
            "7\n",
        ),
        (
            "a job that is stopped has its grace, with its network and its daemons",
            "set_root 'root.start=[\"httpd\", \"-h\", \"/etc\"]'; remuda acquire -- bash -c '
                remuda exec -- sh -c \"trap \\\"sleep 0.3; wget -qO- localhost/hostname; ip -o link | grep -c eth0; exit\\\" TERM; touch /t; sleep 999 & wait\" > said 2> /dev/null &
                until remuda exec -- test -e /t; do sleep 0.05; done; remuda return > /dev/null; wait' 2> /dev/null; cat said; set_root 'root.start=[]'",
            "w-1\n1\n",
        ),
        (
            "a detached job leaves output and results",
            "remuda run -d --job night --fetch out -- sh -c 'echo made | tee out; chmod 600 out'; remuda logs -f night; remuda fetch; cat out",
            "night\nmade\nout\nmade\n",
        ),
        (
            "a job declares its worker unfit",
            "job 'echo broken > $REMUDA_OUTCOME' 2> /dev/null; fact state; remuda worker resume w-1 > /dev/null; free",
            "Maintenance\n",
        ),
        ("a program that is not there", "remuda run -- nothing 2> /dev/null; echo $?", "127\n"),
    ])
}

#[test]
fn job_is_isolated_from_the_host() -> Result<()> {
    let Some(host) = RootHost::with_dev(None)? else { return Ok(()) };
    host.shows(&[
        (
            "no process, variable, open file or device",
            // Write to a file rather than a pipe, because `ps` could run before the shell has started the other end of
            // the pipe.
            "job 'ps -o pid= > /tmp/pids; wc -l < /tmp/pids
                wc -c < /proc/1/environ; ls -l /proc/1/fd /proc/self/fd | grep -c remuda; cat /proc/$PPID/environ
                mknod /tmp/disk b 8 0; chmod 666 /dev/null; ls /dev/*da /dev/nvme* /dev/loop0; ls /proc/1/root/usr' 2> /dev/null",
            "4\n0\n0\nshare\n",
        ),
        (
            "a folder that is shown can be read as by any user, and not be changed",
            "mkdir -p ~/tools/inner; chmod 777 ~/tools; echo open > ~/tools/open; echo secret > ~/tools/key; chmod 600 ~/tools/key
            mount -t tmpfs -o mode=777 x ~/tools/inner; set_root \"root.show=['$HOME/tools']\"
            job \"cd $HOME/tools; cat open key; mount -o remount,rw . ; mount -o remount,bind,rw inner; umount inner; touch new inner/new\" 2> /dev/null
            ls ~/tools ~/tools/inner | grep -c new; set_root 'root.show=[]'; umount ~/tools/inner",
            "open\n0\n",
        ),
        (
            "neither the host's root nor the agent's folder is a template or shown, by any name",
            "remuda pool update default --set root.from=/ 2>&1 | grep -o 'must not be /'; ln -s / ~/top
            for setting in root.from=$HOME/top root.from=$HOME root.from=$HOME/dev/agent-1/workers \"root.show=['$HOME/dev']\"; do
                set_root root.from=$HOME/system \"$setting\"; fact root | grep -o 'failed: root.[a-z]*:\\|state_dir' | xargs
            done; set_root 'root.show=[]'",
            "must not be /\nfailed: root.from: state_dir\nfailed: root.from: state_dir\nfailed: root.from: state_dir\nfailed: root.show: state_dir\n",
        ),
        (
            "a setuid program in a further folder is not the host's root's, and is gone afterwards",
            "mkdir ~/scratch; set_root \"cleaning.folders=['$HOME/scratch']\"
            remuda acquire -- bash -c 'remuda exec -- sh -c \"cp /bin/busybox \\$REMUDA_FOLDERS/sh; chmod 4755 \\$REMUDA_FOLDERS/sh\"
                [ $(stat -c %u ~/scratch/sh) -gt 1000000000 ] && echo nobody'; free; ls ~/scratch; set_root 'cleaning.folders=[]'",
            "nobody\n",
        ),
    ])
}

/// The helper that runs a command with non-UTF-8 arguments starts with the agent's privileges, so the caller's `LD_*`
/// variables must not affect it.
#[test]
fn agent_helper_ignores_the_callers_loader_variables() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = "dev; mkdir -m 700 ~/closed; for from in '' $HOME/system; do set_root root.from=$from
        remuda run --env LD_DEBUG=libs --env LD_DEBUG_OUTPUT=$HOME/closed/log --env A=b -- sh -c 'echo $A' $'\\xff' 2>&1 | tail -n 1
        done; ls ~/closed";
    host.shows(&[("without and with a root", lines, "b\nb\n")])
}

#[test]
fn caches_overlay_the_templates_home_directory() -> Result<()> {
    let Some(host) = RootHost::with_dev(None)? else { return Ok(()) };
    host.shows(&[
        (
            "the template's tools and the job's caches are there, and its credentials are not",
            "set_root 'root.prepare=[\"sh\", \"-c\", \"cd; mkdir -p .cargo/bin .cache/browser; touch .cargo/bin/cargo .cache/browser/chrome\"]'
            echo built > .gitignore; commit
            remuda run . --wait-clean -- sh -c 'touch built; cd; mkdir -p .cargo/registry .cache/pip; touch .cargo/registry/a .cache/pip/b .netrc'
            remuda run . --wait-clean --fetch built -- sh -c 'ls; touch built; cd; find . -type f ! -path \"*/remuda/*\" | sort'; ls built",
            "README\nbuilt\n./.cache/browser/chrome\n./.cache/pip/b\n./.cargo/bin/cargo\n./.cargo/registry/a\nbuilt\n",
        ),
        (
            "no other key, team or kind of pool finds them",
            "find='find / -xdev -name mine 2> /dev/null; find ~ /work -name mine 2> /dev/null; true'; as() { job \"$1\" --job-label job-key=$2 --job-label team=$3; }
            as 'mkdir -p ~/.npm; touch ~/.npm/mine' k web; as \"$find\" other web; as \"$find\" k ops; job \"$find\"; as \"$find\" k web
            set_root root.from=; as 'find ~/ -name mine' k web; set_root root.from=$HOME/system",
            "/root/.npm/mine\n",
        ),
        (
            "a link in the place of a cache leads nowhere",
            "mkdir -p ~/host/repository; touch ~/host/repository/precious
            job \"ln -s $HOME/host ~/.m2; ln -s $HOME/host ~/.npm\" --job-label job-key=links; job 'ls -A ~' --job-label job-key=links; ls ~/host/repository",
            "precious\n",
        ),
    ])
}

#[test]
fn caches_add_to_the_templates_home_directory_but_hide_nothing() -> Result<()> {
    let Some(host) = RootHost::with_dev(None)? else { return Ok(()) };
    host.shows(&[(
        "the template",
        r#"set_root 'root.prepare=["sh", "-c", "cd; mkdir -p .cargo/bin .cache/browser/lib; echo tool > .cargo/bin/cargo; echo new > .cache/browser/bin"]'"#,
        "",
    )])?;
    let changes = [
        ("emptied", "rm -rf .cache/*"),
        ("recreated", "rm -rf .cache; mkdir .cache"),
        ("overwritten", "echo old > .cache/browser/bin"),
        ("closed", "chmod 0 .cache/browser/bin; chmod 700 .cache/browser; chown joe .cache/browser"),
        ("renamed", "mv .cache/browser .cache/other"),
        ("moved-in", "mkdir -p .npm/a; mv .cargo/bin .npm/a"),
        ("now-a-link", "rm -r .cache/browser; ln -s /tmp .cache/browser"),
        ("now-a-directory", "rm .cache/browser/bin; mkdir .cache/browser/bin"),
    ];
    let look =
        "cd; cat .cache/added .cache/browser/bin .cargo/bin/cargo; stat -c %U:%a .cache/browser .cache/browser/bin
        find .cache .npm/a -mindepth 1 2> /dev/null | sort";
    let expected =
        "added\nnew\ntool\nroot:755\nroot:644\n.cache/added\n.cache/browser\n.cache/browser/bin\n.cache/browser/lib\n";
    let lines = changes.map(|(key, change)| {
        format!("job 'cd; {change}; echo added > .cache/added' --job-label job-key={key}; job '{look}' --job-label job-key={key}")
    });
    host.shows(
        &changes.iter().zip(&lines).map(|((key, _), lines)| (*key, lines.as_str(), expected)).collect::<Vec<_>>(),
    )
}

#[test]
fn job_stays_within_its_disk_and_memory_limits() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    host.shows(&[
        (
            "the disk, wherever it writes, and all of it again for the next job",
            "dev --root ~/system; remuda pool update default --set root.size_bytes=32MiB 2>&1 | grep -o 'cannot be combined with .cache_bytes'
            set_root cache_bytes=0 root.size_bytes=32MiB
            for at in /etc /work /tmp /root; do job \"head -c 20000000 /dev/zero > $at/a && echo fits; head -c 20000000 /dev/zero > $at/b || echo full\" 2> /dev/null; done | xargs
            job 'cat /dev/zero > fill; echo broken > $REMUDA_OUTCOME' 2> /dev/null; fact state
            kill $DEV; wait; when '! losetup -a | grep $HOME/'",
            "cannot be combined with `cache_bytes\nfits full fits full fits full fits full\nMaintenance\n",
        ),
        (
            "memory, without and with a root",
            "export REMUDA_AGENT__JOB_MEMORY_BYTES=100000000; dev; for from in '' $HOME/system; do set_root root.from=$from
                for megabytes in 30 200 30; do job \"dd if=/dev/zero of=/dev/null bs=${megabytes}M count=1\" 2> /dev/null; echo $?; done; done | xargs",
            "0 137 0 0 137 0\n",
        ),
    ])
}

/// The host has an address, no default route, a resolver on loopback, and servers on both loopback and its address. The
/// firewall rule from the manual must block jobs from the latter.
#[test]
fn private_network_reaches_outside_but_not_the_hosts_loopback() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"ip link add lan type veth peer name far; ip address add 10.9.0.1/24 dev lan; ip link set lan up; ip link set far up
        echo 'nameserver 127.0.0.53' > ~/resolv.conf; mount --bind ~/resolv.conf /etc/resolv.conf
        mkdir ~/www; echo served > ~/www/page; dev --root ~/system
        python3 -c 'if True:
            import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(("127.0.0.53", 53))
            while True: q, to = s.recvfrom(512); s.sendto(q[:2] + bytes.fromhex("8180 0001 0001 0000 0000") + q[12:] + bytes.fromhex("c00c 0001 0001 00000001 0004 0a090001"), to)' &
        DEV+=" $!"; when 'ss -Hlun | grep :53'
        for at in 10.9.0.1:81 127.0.0.1:82; do busybox httpd -f -p $at -h ~/www & DEV+=" $!"; when "curl -s $at/page"; done
        job 'wget -qO- 10.9.0.1:81/page; nslookup -type=a mirror.example | grep -c 10.9.0.1'
        job 'sleep 1.2; for at in 127.0.0.1 192.0.0.1 192.0.0.3; do timeout 1 wget -qO- $at:82/page; done; echo none' 2> /dev/null
        remuda acquire -- bash -c 'remuda exec -- httpd -p 8083; sleep 1.2; ss -Hltn | grep -c 8083'
        for network in own host; do
            set_root root.network=$network; nft -f ~/rule; job 'timeout 2 wget -qO- 10.9.0.1:81/page' 2>&1 | grep -c served; curl -s 10.9.0.1:81/page; nft flush ruleset
        done
        job 'wget -qO- 127.0.0.1:82/page; httpd -p 80 2> /dev/null || echo no port 80'; fact root | grep -o "the host's [^;]*"
        ip link delete lan; set_root root.network=own; job 'httpd -h /etc; wget -qO- localhost/hostname'"#;
    let rule = include_str!("../../docs/operations/fresh-roots.md")
        .split("```")
        .find(|block| block.contains("skuid"))
        .unwrap_or_default();
    std::fs::write(host.machine.path("rule"), rule.replace("10.0.0.0", "10.9.0.0"))?;
    host.shows_apart(lines, "served\n1\nnone\n0\n0\nserved\n0\nserved\nserved\nno port 80\nthe host's network\nw-1\n")
}

#[test]
fn hosts_own_name_leads_to_the_host() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"ip link add lan type veth peer name far; ip address add 10.9.0.1/24 dev lan; ip link set lan up; ip link set far up
        printf '127.0.0.1 localhost\n127.0.1.1 build1.example build1\n' > ~/hosts; mount --bind ~/hosts /etc/hosts
        mkdir ~/www; echo served > ~/www/page; dev --root ~/system
        busybox httpd -f -p 8000 -h ~/www & DEV+=" $!"; when 'curl -s build1:8000/page'
        job 'wget -qO- build1:8000/page build1.example:8000/page; httpd -p 8000 -h /etc; wget -qO- w-1:8000/hostname'
        hostname build2; echo '127.0.0.1 localhost build2' > ~/hosts; ip route add default via 10.9.0.254
        job 'wget -qO- build2:8000/page; httpd -p 8000 -h /etc; wget -qO- localhost:8000/hostname'"#;
    host.shows_apart(lines, "served\nserved\nw-1\nserved\nw-1\n")
}

/// The container is connected as Docker would do it: through a nested network behind NAT on the root's address.
#[test]
fn a_container_in_a_root_reaches_what_the_job_reaches() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    // Simulate a server on another machine, whose acknowledgements are slightly delayed.
    let lines = r#"unshare --net python3 -c 'if True:
            import socket, time; s = socket.create_server(("", 81)); s.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
            while True: c, _ = s.accept(); c.recv(99); time.sleep(0.01); c.sendall(b"served\n"); c.close()' & server=$!
        dev --root ~/system; DEV+=" $server"; when "grep :0051 /proc/$server/net/tcp"
        ip link add lan type veth peer name far netns $server; ip address add 10.9.0.2/24 dev lan; ip link set lan up
        nsenter --net --target $server sh -c 'ip address add 10.9.0.1/24 dev far; ip link set far up'; set_root root.on_demand=true
        remuda run --wait 20s -- sleep 600 2> /dev/null & DEV+=" $!"
        of_job() { for pid in $(find "$(groups_of)" -name cgroup.procs -exec cat {} +); do grep -qx sleep /proc/$pid/comm && echo $pid; done | grep .; }
        when of_job; root="nsenter --net --target $(of_job)"
        unshare --net sleep 600 & container=$!; DEV+=" $!"; when "grep sleep /proc/$container/comm"
        $root sh -c "ip link add bridge type veth peer name eth0 netns $container; ip address add 172.17.0.1/16 dev bridge; ip link set bridge up
            echo 1 > /proc/sys/net/ipv4/ip_forward
            nft 'table ip nat { chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; }; }'"
        nsenter --net --target $container bash -c 'ip address add 172.17.0.2/16 dev eth0; ip link set eth0 up; ip route add default via 172.17.0.1
            for n in {1..30}; do timeout 5 bash -c "exec 3<> /dev/tcp/10.9.0.1/81; echo >&3; cat <&3" || break; done' | uniq -c"#;
    host.shows_apart(lines, "     30 served\n")
}

/// The test builds its own Debian package to install.
#[test]
fn a_job_installs_packages_into_a_copy_of_the_hosts_system() -> Result<()> {
    let Some(host) = RootHost::with_dev(Some("host"))? else { return Ok(()) };
    host.shows(&[
        (
            "apt-get, and a user of the package's",
            r#"mkdir -p tool/DEBIAN tool/usr/bin; printf '#!/bin/sh\nid -un\n' > tool/usr/bin/made-up; printf '#!/bin/sh\nuseradd -m made-up\n' > tool/DEBIAN/postinst
            printf 'Package: made-up\nVersion: 1\nArchitecture: all\nMaintainer: a <a@example.com>\nDescription: x\n' > tool/DEBIAN/control
            chmod -R 755 tool; dpkg-deb -b tool made-up.deb > /dev/null; commit
            remuda run . --wait-clean -- sh -c 'apt-get install -y ./made-up.deb > log 2>&1 || cat log; su - made-up -c made-up'
            job 'command -v made-up; id made-up; dpkg -s made-up' 2> /dev/null; command -v made-up; id made-up 2> /dev/null"#,
            "made-up\n",
        ),
        (
            "none of the host's secrets",
            r#"job "grep -vc '^[^:]*:\*:' /etc/shadow; ls -A /root /home /etc/ssl/private 2> /dev/null | grep -vc '^/\|^$'; ls $HOME/dev" 2> /dev/null"#,
            "0\n0\n",
        ),
    ])
}

#[test]
#[ignore = "installs 600 MB of Debian's packages; `make test-roots`"]
fn docker_postgresql_sudo_and_gdb_work_as_on_any_machine() -> Result<()> {
    let Some(host) = RootHost::with_dev(Some("host"))? else { return Ok(()) };
    let install = "apt-get update && apt-get install -y --no-install-recommends \
        docker.io iptables podman crun netavark uidmap postgresql sudo gdb curl busybox-static";
    let start = "dockerd > /var/log/dockerd.log 2>&1 & until docker info > /dev/null 2>&1; do sleep .1; done";
    host.machine.ok(&format!(
        r#"remuda pool update default --set 'root.prepare=["sh", "-c", "{install}"]' --set 'root.start=["sh", "-c", "{start}"]'"#
    ))?;
    let root = || host.machine.ok("sleep 2; remuda worker get w-1 | grep ^root || true");
    let settled = (0..600)
        .map(|_| root())
        .find(|root| root.as_ref().map_or(true, |it| it.contains("prepared") || it.contains("failed")));
    anyhow::ensure!(matches!(&settled, Some(Ok(root)) if root.contains("prepared")), "{settled:?}");
    let image = r#"cp /bin/busybox .; printf 'FROM scratch\nCOPY busybox /bin/\nRUN ["/bin/busybox", "--install", "-s", "/bin"]\nRUN echo built > /page; chown 806984 /page\n' > Dockerfile"#;
    let engine = |engine: &str| {
        format!(
            "{image}; remuda run . --wait-clean -- sh -c '{engine} build -t shop . > log 2>&1 || cat log
                {engine} run --pull never -d -p 8080:80 shop httpd -f -h / > log 2>&1 || cat log; curl -s --retry 9 --retry-all-errors 127.0.0.1:8080/page
                {engine} run --pull never --rm -v \"$PWD:/src\" shop cat /src/README 2> log || cat log'; job '{engine} images -q; {engine} ps -aq'"
        )
    };
    host.shows(&[
        // Use the client of Debian's package, even if the host has another one in /usr/local.
        ("Docker", &engine("/usr/bin/docker"), "built\nx\n"),
        ("Docker with BuildKit", &engine("env DOCKER_BUILDKIT=1 /usr/bin/docker"), "built\nx\n"),
        ("Podman", &engine("podman"), "built\nx\n"),
        (
            "apt-get under sudo, by a new user",
            "job 'useradd -m ann; echo \"ann ALL=(ALL) NOPASSWD: ALL\" > /etc/sudoers.d/ann
                su ann -c \"sudo apt-get install -y sl\" > log 2>&1 || cat log; ls /usr/games/sl'; job 'ls /usr/games/sl; id ann' 2> /dev/null",
            "/usr/games/sl\n",
        ),
        (
            "PostgreSQL under its own user",
            "job 'pg_createcluster $(ls /usr/lib/postgresql | tail -n 1) ci -p 5555 -o ssl=off --start > log 2>&1 || cat log
                sudo -u postgres psql -p 5555 -Atc \"select current_user\"'; job 'pg_lsclusters | grep -c 5555'",
            "postgres\n0\n",
        ),
        ("gdb -p", "job 'sleep 999 & gdb -p $! -batch -ex \"info proc\" 2>&1 | grep ^exe'", "exe = '/usr/bin/sleep'\n"),
    ])
}
