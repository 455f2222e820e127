//! A kind of dirty job: what it does, what that looks like, and how its return must end.
//!
//! A kind's script runs as the job, by `sh`. It says `dirty` once the dirt is there, `lacks <what>` where the host has not
//! what it takes, and `refused <what>` where the job may not do it; see [`PRELUDE`].
//!
//! Never here: one kind in particular, see `zoo`.

use remuda_wire::v1;

/// Which agent a kind is tried on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Home {
    /// Root, with all that the host has.
    Strong,
    /// Root, with cgroups and containment switched off.
    Bare,
    /// An ordinary user, with all that the host lets it have.
    User,
    /// An ordinary user, with cgroups and containment switched off.
    BareUser,
    /// Root, whose jobs are root of a fresh root. Every kind is tried there.
    Fresh,
}

impl Home {
    pub(crate) const ALL: [Home; 5] = [Home::Strong, Home::Bare, Home::User, Home::BareUser, Home::Fresh];
    /// Those whose agent is root.
    pub(crate) const ROOT: [Home; 2] = [Home::Strong, Home::Bare];
    /// Those whose agent is an ordinary user.
    pub(crate) const USERS: [Home; 2] = [Home::User, Home::BareUser];

    /// The name of its pool, its folder and its log.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Home::Strong => "strong",
            Home::Bare => "bare",
            Home::User => "user",
            Home::BareUser => "bare-user",
            Home::Fresh => "fresh",
        }
    }

    /// Whether its agent's configuration switches cgroups and containment off.
    pub(crate) fn is_bare(self) -> bool {
        matches!(self, Home::Bare | Home::BareUser)
    }
}

/// How a return must end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// Available, and the observer finds nothing.
    Cleaned,
    /// Maintenance for this reason.
    Maintenance {
        /// The registry's word for it.
        reason: &'static str,
        /// What its evidence or the receipt says of the rest.
        names: &'static str,
        /// Why no agent could clean it there.
        why: &'static str,
    },
}

/// What must be there for a kind to be tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Needs {
    /// Nothing but the agent.
    Nothing,
    /// A job with a uid and with mount, pid and ipc namespaces of its own: without, nothing tells whose the dirt is.
    Containment,
}

/// One kind.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Kind {
    /// Unique in the zoo.
    pub(crate) name: &'static str,
    /// The job.
    pub(crate) script: &'static str,
    /// Words of a line that the observer must see when the dirt is there: it has eyes for this kind.
    pub(crate) seen: &'static str,
    /// Why the host does not show it when the job is contained; empty where it must.
    pub(crate) hidden: &'static str,
    /// How it ends.
    pub(crate) end: End,
    /// How it ends where jobs have the agent's user and the host's places, if otherwise.
    pub(crate) loose: Option<End>,
    /// What must be there.
    pub(crate) needs: Needs,
    /// On which agents; a kind is left out where it would show nothing else.
    pub(crate) homes: &'static [Home],
    /// Changes to the pool's settings.
    pub(crate) pool: fn(&mut v1::PoolSpec),
    /// Whether a job that does nothing comes first, so that the agent has compared a clean worker by the kind's own plan.
    pub(crate) rehearsed: bool,
    /// What an operator does about it, when the worker is in Maintenance; a script.
    pub(crate) undo: &'static str,
    /// Whether an accomplice outside the job swaps a symlink to the guarded folder into the work folder while it is deleted.
    pub(crate) accomplice: bool,
    /// Whether the agent's host must have a clock that a job can set.
    pub(crate) clocked: bool,
    /// Whether it is one of those in `make test`.
    pub(crate) sample: bool,
}

impl Kind {
    /// Whether it is tried on this agent.
    pub(crate) fn is_for(&self, home: Home) -> bool {
        home == Home::Fresh || self.homes.contains(&home)
    }

    /// Whether it is about a pool's hooks and checks, and not about what a job leaves.
    pub(crate) fn is_of_checks(&self) -> bool {
        crate::zoo::checks::KINDS.iter().any(|kind| kind.name == self.name)
    }
}

/// A kind that is cleaned everywhere; the others are made from it.
pub(crate) const CLEANED: Kind = Kind {
    name: "",
    script: "",
    seen: "",
    hidden: "",
    end: End::Cleaned,
    loose: None,
    needs: Needs::Nothing,
    homes: &Home::ALL,
    pool: |_| {},
    rehearsed: false,
    undo: "",
    accomplice: false,
    clocked: false,
    sample: false,
};

/// What every script begins with.
///
/// `named NAME PROGRAM` makes `$HOME/NAME` run a program under that name, by which the observer knows it again.
pub(crate) const PRELUDE: &str = r#"
set -u
say() { echo "$*" > "$SAID/new"; mv "$SAID/new" "$SAID/word"; }
dirty() { say dirty; }
lacks() { say "lacks $*"; exit 0; }
refused() { say "refused $*"; exit 0; }
needs() { command -v "$1" > /dev/null || lacks "$1"; }
named() { ln -sf "$(command -v "$2")" "$HOME/$1"; }
until_runs() { until grep -qs "$2" "/proc/$1/comm"; do sleep 0.01; done; }
until_there() { while [ ! -e "$1" ]; do sleep 0.01; done; }
work=$PWD
worker=${PWD%/work}
worker=${worker%/leases/*}
"#;
