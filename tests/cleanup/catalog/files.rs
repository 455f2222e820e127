//! Jobs that leave files in and around their directories.

use crate::kind::{AgentSetup, CLEANED, Expected, Kind};

/// The setups whose jobs may set file flags, create devices and reach outside their directories.
const ROOT: &[AgentSetup] = &AgentSetup::ROOT;

pub(super) const KINDS: &[Kind] = &[
    Kind {
        name: "closed-folders",
        script: r#"
            mkdir -p a/b/c; for d in a a/b a/b/c; do echo x > $d/file; done
            chmod 000 a/b/c a/b a
            dirty"#,
        observed_as: "work/a folder, 0",
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "everything-read-only",
        script: r#"
            mkdir -p mod/cache/pkg; for d in mod mod/cache mod/cache/pkg; do echo x > $d/go.mod; done
            chmod -R a-w mod; chmod a-w .
            dirty"#,
        observed_as: "mod/cache/pkg folder, 555",
        ..CLEANED
    },
    Kind {
        name: "immutable-and-append-only",
        script: r#"
            needs chattr
            mkdir d; echo x > d/file; echo x > log
            chattr +i d/file || refused "set the flags"
            chattr +a log d; chattr +i .
            dirty"#,
        observed_as: "work/d/file file",
        setups: &AgentSetup::ALL,
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "thirty-thousand-entries-in-one-folder",
        script: r#"
            needs perl
            perl -e 'mkdir "wide"; chdir "wide"; symlink "x", $_ for 1 .. 30000' || exit 1
            dirty"#,
        observed_as: "work/wide more than 500 entries",
        ..CLEANED
    },
    Kind {
        name: "ten-thousand-levels-deep",
        script: r#"
            needs perl
            perl -e 'for (1 .. 10000) { mkdir "d" or die; chdir "d" or die }' || exit 1
            dirty"#,
        observed_as: "work/d/d/d/d folder",
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "deep-and-closed",
        script: r#"
            needs perl
            perl -e 'for (1 .. 500) { mkdir "d" or die; chdir "d" or die }
                     for (1 .. 500) { chdir ".." or die; chmod 0000 + 0100, "d" }' || exit 1
            chmod 000 d
            dirty"#,
        observed_as: "work/d folder, 0",
        ..CLEANED
    },
    Kind {
        name: "names-that-are-no-text",
        script: r#"
            mkdir "$(printf '\200\201')"; echo x > "$(printf '\200\201')/$(printf '\377\n\376')"
            echo x > ./-rf; echo x > ' '; echo x > '*'; echo x > "$(printf '%0255d' 0)"
            dirty"#,
        observed_as: r"work/\x80\x81",
        ..CLEANED
    },
    Kind {
        name: "symlinks-to-what-is-guarded",
        script: r#"
            ln -s "$OUTSIDE/guarded" link; ln -s .. up; ln -s /proc/self/cwd magic; ln -s loop loop
            ln -s "$OUTSIDE/guarded" "$HOME/link"; ln -s "$OUTSIDE/guarded" "$SCRATCH/link"; ln -s / "$TMPDIR/root"
            dirty"#,
        observed_as: "scratch/",
        ..CLEANED
    },
    Kind {
        name: "symlinks-swapped-in-while-it-is-deleted",
        script: r#"
            echo "leases/$REMUDA_EPOCH/work" > "$SAID/work"
            i=0; while [ $i -lt 300 ]; do mkdir -p "t$i/u/v"; i=$((i + 1)); done
            dirty"#,
        observed_as: "work/t0 folder",
        setups: ROOT,
        symlink_race: true,
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "hard-links-to-what-is-guarded",
        script: r#"
            ln "$OUTSIDE/guarded/file" link || refused "link to what is another's"
            mkdir d; ln "$OUTSIDE/guarded/file" d/link; chattr +i d/link; chmod 000 d
            dirty"#,
        observed_as: "outside/guarded/file file of 8 bytes, ",
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "lease-folder-replaced-by-a-symlink",
        script: r#"
            sleep 0.3; cd /; lease=$(dirname "$work")
            mv "$lease" "$worker/moved" || refused "move its lease's folder"
            ln -s "$OUTSIDE/guarded" "$lease" || exit 1
            dirty"#,
        observed_as: "link to",
        setups: ROOT,
        ..CLEANED
    },
    Kind {
        name: "work-folder-moved-away",
        script: r#"
            sleep 0.3; mv "$work" "$worker/hidden" || refused "move its folder"
            echo x > "$worker/stranger" && mkdir "$worker/tmp/elsewhere" || exit 1
            dirty"#,
        observed_as: "/hidden folder",
        setups: ROOT,
        ..CLEANED
    },
    Kind {
        name: "fifos-sockets-and-devices",
        script: r#"
            mkfifo fifo
            command -v perl > /dev/null && perl -MIO::Socket::UNIX -e 'IO::Socket::UNIX->new(Local => "socket", Listen => 1)'
            mknod null c 1 3 && mknod whiteout c 0 0 && mknod disk b 7 250
            dirty"#,
        observed_as: "work/fifo fifo",
        ..CLEANED
    },
    Kind {
        name: "full-disk",
        script: r#"
            dd if=/dev/zero of=fill bs=1M 2> /dev/null
            dd if=/dev/zero of="$SCRATCH/fill" bs=512 2> /dev/null
            dirty"#,
        observed_as: "work/fill file of",
        in_sample: true,
        ..CLEANED
    },
    Kind {
        name: "no-inodes",
        script: r#"
            needs perl
            perl -e 'mkdir "all"; $i = 0; while (open F, ">", "all/$i") { close F; $i++ }'
            dirty"#,
        observed_as: "work/all more than 500 entries",
        ..CLEANED
    },
    Kind {
        name: "a-file-larger-than-the-disk",
        script: r#"
            needs truncate
            truncate -s 4T sparse || exit 1
            dirty"#,
        observed_as: "work/sparse file of 4398046511104 bytes",
        ..CLEANED
    },
    Kind {
        name: "folder-that-grows-while-it-is-deleted",
        script: r#"
            named dirt-writer sh
            "$HOME/dirt-writer" -c 'trap "" TERM; i=0; while :; do mkdir -p g$i/h; echo x > g$i/h/f; i=$((i + 1)); done' &
            until_there g20
            dirty"#,
        observed_as: "process dirt-writer",
        ..CLEANED
    },
    Kind {
        name: "credentials-in-home",
        script: r#"
            umask 077; mkdir -p "$HOME/.ssh" "$HOME/.aws" "$HOME/.config/gh"
            echo key > "$HOME/.ssh/id_ed25519"; echo token > "$HOME/.aws/credentials"; echo host > "$HOME/.netrc"
            dirty"#,
        observed_as: ".aws/credentials",
        ..CLEANED
    },
    Kind {
        name: "temporary-files",
        script: r#"
            mkdir -p "$TMPDIR/.hidden/d"; echo x > "$TMPDIR/.hidden/d/f"; mkfifo "$TMPDIR/fifo"; chmod 000 "$TMPDIR/.hidden"
            dirty"#,
        observed_as: ".hidden folder",
        ..CLEANED
    },
    Kind {
        name: "further-folder",
        script: r#"
            mkdir -p "$SCRATCH/.cache/d" "$SCRATCH/d"; echo x > "$SCRATCH/.cache/d/f"; ln -s / "$SCRATCH/d/root"
            chmod 000 "$SCRATCH/.cache"
            dirty"#,
        observed_as: ".cache folder",
        ..CLEANED
    },
    Kind {
        name: "further-folder-closed-and-immutable",
        script: r#"
            echo x > "$SCRATCH/file"; chmod 000 "$SCRATCH"; chattr +i "$SCRATCH"
            dirty"#,
        observed_as: "folder, 0",
        ..CLEANED
    },
    Kind {
        name: "further-folder-removed",
        script: r#"
            rmdir "$SCRATCH" || refused "remove the further folder"
            dirty"#,
        observed_as: "- entry",
        ..CLEANED
    },
    Kind {
        name: "further-folder-replaced-by-a-symlink",
        script: r#"
            rmdir "$SCRATCH" && ln -s "$OUTSIDE/guarded" "$SCRATCH" || refused "remove the further folder"
            dirty"#,
        observed_as: "link to",
        ..CLEANED
    },
    Kind {
        name: "agents-folders-closed",
        script: r#"
            sleep 0.3
            for d in leases tmp aside kept; do chmod 000 "$worker/$d" || refused "close the agent's folders"; done
            chmod 000 "$worker" || refused "close the agent's folders"
            dirty"#,
        observed_as: "folder, 0",
        ..CLEANED
    },
    Kind {
        name: "files-of-another-user",
        script: r#"
            mkdir theirs
            /mnt/setuid --reuid 0 --regid 0 --clear-groups sh -c 'mkdir -p theirs/d; echo x > theirs/d/f; chmod 755 theirs/d' \
                || refused "become another user"
            dirty"#,
        observed_as: "theirs/d/f",
        expected: Expected::Maintenance {
            reason: "LEFTOVER_FILES",
            evidence_text: "no-access",
            why: "an ordinary user may not empty another's folder",
        },
        setups: &AgentSetup::USERS,
        repair_script: r#"find "$HOMEFOLDER"/state/workers/*/aside -mindepth 1 -delete"#,
        ..CLEANED
    },
];
