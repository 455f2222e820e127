//! Arguments of `remuda bench`.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::args::value_parsers;

/// The operations that can be benchmarked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Benchmark {
    /// Full lease cycles: acquiring a worker, returning it, and waiting until it is clean and available again
    Cycle,
    /// Acquiring a free worker. The time to return it is not measured
    Acquire,
    /// Returning a worker, until the return is committed. The time to acquire it is not measured
    Return,
    /// Renewing a lease, with one lease per client
    Renew,
    /// Fetching the state of one worker
    Get,
    /// Listing a page of 100 workers
    List,
    /// Event delivery: the time from requesting a lease until each client that watches the pool receives the event
    Watch,
    /// No requests, to measure what the agents alone cost. Each second counts as one call
    Idle,
}

impl Benchmark {
    /// Returns the benchmark's name as it is written on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Cycle => "cycle",
            Self::Acquire => "acquire",
            Self::Return => "return",
            Self::Renew => "renew",
            Self::Get => "get",
            Self::List => "list",
            Self::Watch => "watch",
            Self::Idle => "idle",
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    /// Operations to measure, one after the other
    #[arg(value_name = "OPERATION", default_value = "cycle")]
    pub(crate) operations: Vec<Benchmark>,
    /// Number of concurrent clients. Give several numbers, such as 1,64, to measure each in turn
    #[arg(long, value_name = "NUMBER", value_delimiter = ',', default_value = "64")]
    #[arg(value_parser = value_parsers::integer_parser::<u32>(1, 65_536))]
    pub(crate) clients: Vec<u32>,
    /// Open-loop rate in calls per second, with latency measured from the scheduled send time. By default each client
    /// sends its next call as soon as the previous one completes
    #[arg(long, value_name = "NUMBER")]
    pub(crate) rate: Option<f64>,
    /// Duration of each measurement
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = value_parsers::parse_duration)]
    pub(crate) duration: Duration,
    /// Maximum number of calls in each measurement. Unlimited by default
    #[arg(long, value_name = "NUMBER", value_parser = value_parsers::integer_parser::<u64>(1, u64::MAX))]
    pub(crate) count: Option<u64>,
    /// Number of simulated workers. They do not run jobs
    #[arg(long, value_name = "NUMBER", default_value_t = 1_000)]
    #[arg(value_parser = value_parsers::integer_parser::<u32>(1, 1_000_000))]
    pub(crate) workers: u32,
    /// Number of simulated agents to spread the workers over. Defaults to one per 1000 workers
    #[arg(long, value_name = "NUMBER", value_parser = value_parsers::integer_parser::<u32>(1, 1_000_000))]
    pub(crate) agents: Option<u32>,
    /// Number of distinct `host` labels among the simulated agents. Defaults to one per agent, up to the limit of a
    /// pool
    #[arg(long, value_name = "NUMBER", value_parser = value_parsers::integer_parser::<u32>(1, 1_000_000))]
    pub(crate) hosts: Option<u32>,
    /// Number of connections to each replica, shared by all clients. Each simulated agent has its own
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 4,
        value_parser = value_parsers::integer_parser::<u32>(1, 10_000)
    )]
    pub(crate) connections: u32,
    /// Send lease requests and the agents' cleaning reports over one gRPC stream per connection, instead of one call
    /// each
    #[arg(long)]
    pub(crate) stream: bool,
    /// Number of clients that watch the pool's events in the `watch` benchmark
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 16,
        value_parser = value_parsers::integer_parser::<u32>(1, 100_000)
    )]
    pub(crate) watchers: u32,
    /// How long each lease request waits for a free worker
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = value_parsers::parse_duration)]
    pub(crate) wait: Duration,
    /// Make every tenth client in the `cycle` and `watch` benchmarks lease this many workers at once. With `--wait`,
    /// the `acquire-several` row of the report shows how long they waited
    #[arg(long, value_name = "NUMBER", value_parser = value_parsers::integer_parser::<u32>(2, 64))]
    pub(crate) several: Option<u32>,
    /// How long a simulated agent takes to clean a worker
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = value_parsers::parse_duration)]
    pub(crate) clean_time: Duration,
    /// Let the `get` and `list` benchmarks read from any replica without consulting the leader. Results may be out of
    /// date
    #[arg(long)]
    pub(crate) stale: bool,
    /// Keep the benchmark's pool and workers afterward. The workers enter the Lost state once their simulated agents
    /// exit
    #[arg(long)]
    pub(crate) keep: bool,
}
