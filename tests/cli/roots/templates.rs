//! Tests the templates of fresh roots: their sources, changing them while jobs run, and the errors that operators see.

use anyhow::Result;

use crate::fixture::root_host::RootHost;

#[test]
fn template_can_be_a_directory_an_archive_or_an_image() -> Result<()> {
    let Some(host) = RootHost::with_dev(None)? else { return Ok(()) };
    host.shows(&[
        (
            "each kind, with links into what the host that made it had",
            "system ~/other; ln -s /run/systemd/resolve/stub-resolv.conf ~/other/etc/resolv.conf; ln -s $HOME/data/docker ~/other/var/lib/docker
            ln -s $HOME/precious ~/other/etc/hosts; echo precious > ~/precious
            echo folder > ~/other/etc/kind; set_root root.from=$HOME/other; job 'cat /etc/kind; touch /var/lib/docker/x; test -s /etc/resolv.conf'
            echo archive > ~/kind; mv ~/kind ~/other/etc; tar -C ~/other -czf ~/root.tgz .; set_root root.from=$HOME/root.tgz; job 'cat /etc/kind'
            echo image > ~/kind; mv ~/kind ~/other/etc; mksquashfs ~/other ~/root.img -quiet -no-progress; set_root root.from=$HOME/root.img; job 'cat /etc/kind'
            cat ~/precious; ls ~/data 2> /dev/null",
            "folder\narchive\nimage\nprecious\n",
        ),
        (
            "one that is replaced, for jobs after the next return",
            "cp ~/root.tgz ~/ci.tar; set_root root.from=$HOME/ci.tar; tar -C ~/other -cf ~/new.tar .; mv ~/new.tar ~/ci.tar
            job 'cat /etc/kind'; when \"job 'grep image /etc/kind'\"",
            "archive\n",
        ),
        (
            "overwriting a file of the source does not affect a running job",
            r#"echo first > ~/other/etc/kind; set_root root.from=$HOME/other; when "job 'grep first /etc/kind'"
            remuda run -d --wait 20s --job reads -- sh -c 'until [ -e go ]; do sleep 0.05; done; cat /etc/kind'
            echo second > ~/other/etc/kind; remuda exec reads -- touch go > /dev/null 2>&1; remuda logs -f reads 2> /dev/null"#,
            "reads\nfirst\n",
        ),
        (
            "a template that an earlier release hard-linked to its source is rebuilt",
            // Earlier templates are deleted in the background, so wait until only the current one is left.
            r#"set_root root.timeout=2m
            when 'job "grep second /etc/kind" && templates=(~/dev/templates/*/) && [ ${#templates[@]} = 1 ]'
            ln ~/other/etc/kind $templates/linked; sed -i 's/"copies_directories": *true,//' $templates/template.json
            stat -c %h ~/other/etc/kind
            set_root root.timeout=3m; when 'job true; [ $(stat -c %h ~/other/etc/kind) = 1 ]'; job 'cat /etc/kind'"#,
            "2\nsecond\n",
        ),
        (
            "fetch runs once for its settings",
            r#"fetch() { set_root root.from=$HOME/images/ci.tar "root.fetch=['sh', '-c', 'echo >> $HOME/fetched; cp $1 \$REMUDA_ROOT_FROM']"; job 'cat /etc/kind'; }
            fetch ~/root.tgz; job true; fetch ~/ci.tar; wc -l < ~/fetched; set_root root.from=$HOME/system 'root.fetch=[]'"#,
            "archive\nimage\n2\n",
        ),
        (
            "a program of the host names the dynamic loader that the root lacks, also with an argument that is not UTF-8",
            "cp /bin/true tool; remuda run . --wait 20s -- ./tool; echo $?
            remuda run . --wait 20s -- ./tool $'\\xe9' 2>&1 | grep -c 'needs the dynamic loader'",
            "remuda: {}NOT_FOUND: ./tool needs the dynamic loader /lib{}, which does not exist on the worker\n127\n1\n",
        ),
        (
            "what is no root says why, and jobs keep theirs",
            "mkdir ~/saved; touch ~/saved/manifest.json; tar -C ~/saved -cf ~/saved.tar .; echo text > ~/text
            for from in saved.tar saved/.. text missing; do set_root root.from=$(realpath -m ~/$from); fact root | sed 's/.*new one has failed: //' | cut -c 1-200; done; job 'echo works'
            remuda pool update default --set root.from=debian:12 2>&1 | grep -o 'root.image. for an image'; set_root root.from=$HOME/system",
            "root.from: {}saved.tar has layers, as `docker save` writes them: use `docker export`\nroot.from: {} overlaps the agent's state_dir{}\n\
             {}unpacking root.from has failed{}\nroot.from: {}missing: No such file{}\nworks\nroot.image` for an image\n",
        ),
        (
            "templates that nothing uses are deleted",
            "job true; set_root root.from=; when '! ls -d ~/dev/templates/*/ && ! ls -d ~/dev/agent-1/workers/*/aside/*'; job 'id -un' | cut -c 1-7",
            "remuda-\n",
        ),
    ])
}

#[test]
fn job_can_change_files_whose_owners_are_beyond_its_ids() -> Result<()> {
    let Some(host) = RootHost::with_dev(None)? else { return Ok(()) };
    let change = "job 'cd /opt; stat -c %u:%g:%a . key link known tool; cat key; echo >> key; touch new; rm link'";
    let expected = "0:0:750\n0:0:600\n0:0:777\n1000:0:644\n0:0:755\nkey\n";
    let directory = format!(
        "system ~/other; cd ~/other; mkdir -m 750 opt; echo key > opt/key; ln -s key opt/link; touch opt/{{known,tool}}; chmod 600 opt/key
        chmod 644 opt/known; chown -hR 1500000000:1500000000 opt; chown 1000 opt/known; chmod 6755 opt/tool
        set_root root.from=$HOME/other; {change}"
    );
    host.shows(&[
        ("a directory", &directory, expected),
        (
            "an archive",
            &format!("tar -C ~/other -cf ~/root.tar .; set_root root.from=$HOME/root.tar; {change}"),
            expected,
        ),
        (
            "an image",
            &format!("mksquashfs ~/other ~/root.img -quiet -no-progress; set_root root.from=$HOME/root.img; {change}"),
            expected,
        ),
    ])
}

#[test]
fn jobs_keep_their_root_until_a_new_one_works() -> Result<()> {
    let Some(host) = RootHost::with_dev(None)? else { return Ok(()) };
    host.shows(&[
        (
            "prepare runs once, and what it leaves is each job's to change",
            r#"set_root 'root.prepare=["sh", "-c", "echo db:x:7:7::/: >> /etc/passwd; mkdir -p /home/db; chown db /home/db; mkdir /run/db; chown db /run/db; echo 7 > /run/db.pid; head -c 9 /dev/urandom > /home/db/seed; rm /bin/vi; sleep 999 &"]'
            for turn in 1 2; do job 'md5sum /home/db/seed; echo >> /home/db/seed; stat -c %U /home/db /run/db; ls /run/db.pid /bin/vi' 2> /dev/null; done | sort | uniq -c | sed 's/ *//' | cut -c 1-4 | sort
            fact root | grep -o 'prepared in'"#,
            "2 {}\n4 db\nprepared in\n",
        ),
        (
            "a prepare that takes its time, and one that fails",
            r#"mkdir ~/gate; chmod 755 ~/gate; hosts() { remuda pool get default --toml | grep '^# root' | sed 's/([^)]*)/(..)/; s/ (see.*//'; }
            remuda pool update default --set "root.show=['$HOME/gate']" --set "root.prepare=['sh', '-c', 'until [ -e $HOME/gate/open ]; do sleep .1; done; touch /new']" > /dev/null
            free; hosts; job 'ls /new /home' 2> /dev/null | xargs; touch ~/gate/open; when 'hosts | grep "up to date"'; job 'ls /new'
            set_root 'root.prepare=["sh", "-c", "echo Unable to locate package; exit 100"]'; hosts; job 'ls /new'; cat ~/dev/agent-1/workers/*/kept/prepare.log
            set_root 'root.prepare=["sleep", "99"]' root.timeout=1s; fact root | grep -o 'longer than root.timeout'; set_root 'root.prepare=[]' 'root.show=[]' root.timeout=1m"#,
            "# root on 1 host (..): outdated; the new root is being built\n/home: db\n/new\n\
             # root on 1 host (..): outdated; building the new root failed: root.prepare has failed with 100: Unable to locate package\n\
             /new\nUnable to locate package\nlonger than root.timeout\n",
        ),
        (
            "start has run before the job comes, unless roots are made on demand",
            r#"started() { ls ~/dev/agent-1/workers/default.w-1/leases/*/root/disk/upper/started; }
            set_root 'root.start=["sh", "-c", "cat /proc/sys/kernel/random/uuid > /new; mv /new /started"]'; when started; ahead=$(cat $(started))
            [ "$(job 'cat /started')" = $ahead ] && echo ahead; [ "$(job 'cat /started')" != $ahead ] && echo once
            set_root root.on_demand=true; left; job 'wc -l < /started'; left"#,
            "ahead\nonce\n0\n1\n0\n",
        ),
        (
            "a start that begins to fail refuses its job, and takes the worker out of use",
            r#"touch ~/gate/open; set_root "root.show=['$HOME/gate']" "root.start=['cat', '$HOME/gate/open']" cleaning.attempts=1; rm ~/gate/open
            remuda run -- echo never; echo $?; when 'fact state | grep Maintenance'; fact about; fact evidence; set_root 'root.start=[]'; job 'echo back'"#,
            "{}no root: root.start has failed (exit status: 1): cat: can't open{}\n125\nCLEANING_FAILED root{}\nroot.start has failed{}\nback\n",
        ),
    ])
}

#[test]
fn host_without_fresh_root_support_reports_what_is_missing() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"said() { dev --root ~/system "$@"; grep -o 'no fresh root.*' ~/dev.log; }
        (export REMUDA_AGENT__CONTAINMENT=off; said); (export REMUDA_AGENT__CGROUP=off; said)
        ip link add lan type veth peer name far; ip address add 10.9.0.1/24 dev lan; ip link set lan up
        mount --bind /dev/null $(realpath $(command -v pasta)); dev --root ~/system; grep -o 'To use Docker.*' ~/dev.log
        set_root root.network=own; fact root | grep -o 'package passt.*'; kill $DEV; wait
        mkdir -p ~/o/{up,work,merged}; mount -t overlay -o lowerdir=$HOME/system,upperdir=$HOME/o/up,workdir=$HOME/o/work x ~/o/merged
        remuda dev --data-dir ~/o/merged/dev --base-port 0 --replicas 1 --workers 1 --root ~/system 2>&1 | grep -o 'no fresh root.*'"#;
    let expected = "no fresh root: a fresh root needs containment = \"strongest\"{}\nno fresh root: a fresh root needs cgroup v2{}\n\
        To use Docker in jobs, install the passt package.\npackage passt is missing: install it, or set root.network = \"host\"\n\
        no fresh root: the file system of state_dir {}: put it on ext4, xfs or btrfs\n";
    host.shows_apart(lines, expected)
}

#[test]
fn worker_says_what_its_roots_cannot_do_on_this_host() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"printf '#!/bin/sh\nexec %s "$@"\n' $(command -v pasta) > ~/bin/pasta; chmod 755 ~/bin/pasta; dev --root ~/system
        for built in 2023-03-09:11 2025-05-03:12 1970-01-02:13; do
            touch -d ${built%:*} ~/bin/pasta; set_root root.timeout=${built#*:}m; fact root | grep -c 'passt is old'
        done
        touch -d 2023-03-09 ~/bin/pasta; set_root root.network=host; fact root | grep -c 'passt is old'
        echo $(($(job 'grep -cw memory /sys/fs/cgroup/cgroup.controllers') + $(fact root | grep -c 'no CPU or memory limits')))"#;
    host.shows_apart(lines, "1\n0\n0\n0\n1\n")
}

/// Runs in a private mount namespace, where the host's user and package databases are replaced by copies.
#[test]
fn return_lists_packages_and_users_that_a_root_job_changed() -> Result<()> {
    let Some(host) = RootHost::bare()? else { return Ok(()) };
    let lines = r#"for file in /etc/passwd /var/lib/dpkg/status; do cp $file ~; mount --bind ~/${file##*/} $file; done
        add() { echo "printf 'Package: $1\nStatus: install ok installed\nVersion: 1\n\n' >> /var/lib/dpkg/status; echo $1:x:4711:4711::/: >> /etc/passwd"; }
        named() { remuda returns get $(fact 'last return') | grep -o 'packages-changed.*'; }
        export REMUDA_AGENT__CONTAINMENT=namespaces; dev; job "$(add by-job)"; named; fact state
        sh -c "$(add by-host)"; job true; named; script -qec 'remuda worker get w-1' /dev/null | grep -o 'are root of the host'"#;
    host.shows_apart(
        lines,
        "packages-changed=1 [by-job 1]; users-changed=1 [by-job]\nAvailable\nare root of the host\n",
    )
}
