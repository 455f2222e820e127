//! Arguments of `remuda bench`.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::args::value_parsers;

/// The operations that can be benchmarked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Benchmark {
    /// Full lease cycles: acquire, return and cleaning report, until the worker is available again
    Cycle,
    /// Acquiring a free worker. The time to return it is not measured
    Acquire,
    /// Returning a worker, until the return is committed. The time to acquire it is not measured
    Return,
    /// Renewing a lease, with one lease per client
    Renew,
    /// Reading one worker
    Get,
    /// Listing a page of 100 workers
    List,
    /// Event delivery, from sending an acquire until each watcher of the pool receives its event
    Watch,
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
    /// Number of connections to each replica, shared by all clients. The agents open the same number for themselves
    #[arg(long, value_name = "NUMBER", default_value_t = 4, value_parser = value_parsers::integer_parser::<u32>(1, 1_000))]
    pub(crate) connections: u32,
    /// Send acquires, renewals, returns and cleaning reports over one gRPC stream per connection instead of unary calls
    #[arg(long)]
    pub(crate) stream: bool,
    /// Number of watchers in the `watch` benchmark
    #[arg(long, value_name = "NUMBER", default_value_t = 16, value_parser = value_parsers::integer_parser::<u32>(1, 100_000))]
    pub(crate) watchers: u32,
    /// How long an acquire waits for a free worker
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = value_parsers::parse_duration)]
    pub(crate) wait: Duration,
    /// Make every tenth client in `cycle` and `watch` acquire this many workers atomically. With `--wait`, the maximum
    /// latency of `acquire-several` shows the longest wait
    #[arg(long, value_name = "NUMBER", value_parser = value_parsers::integer_parser::<u32>(2, 64))]
    pub(crate) several: Option<u32>,
    /// How long a simulated agent takes to clean a worker
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = value_parsers::parse_duration)]
    pub(crate) clean_time: Duration,
    /// Let `get` and `list` read from any replica without consulting the leader. Results may be out of date
    #[arg(long)]
    pub(crate) stale: bool,
    /// Keep the pool and its workers afterward. The workers become Lost once their simulated agents exit
    #[arg(long)]
    pub(crate) keep: bool,
}
