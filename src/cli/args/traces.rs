//! The arguments of `remuda traces`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::value_parsers;

const EXPORT_HELP: &str = "\
Set OTEL_EXPORTER_OTLP_ENDPOINT to the URL of the collector's OTLP/HTTP receiver. The default is http://localhost:4318.
The exporter begins with the jobs that ended within the last hour, and gives a job the same ids each time.

Examples:
  remuda traces export
  remuda traces export --pool ci --since 10m --once";

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum TracesCommand {
    /// Send each job's trace to an OpenTelemetry collector, once its worker has been cleaned
    #[command(after_help = EXPORT_HELP)]
    Export(TracesExportArgs),
}

#[derive(Debug, Args)]
pub(crate) struct TracesExportArgs {
    /// Export only the jobs of this pool
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Begin with the jobs whose cleaning ended within this time. The cluster keeps jobs for a day
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_duration)]
    pub(crate) since: Option<Duration>,
    /// Exit after the jobs that have already ended, and fail if any of their spans were dropped
    #[arg(long)]
    pub(crate) once: bool,
}
