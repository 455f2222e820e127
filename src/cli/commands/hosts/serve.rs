//! Validates the options of `remuda hosts serve`, and runs the controller of `remuda_hosts` with them.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use remuda_client::Client;
use remuda_daemon::{files, labels, notify};
use remuda_hosts::{Controller, MachineTemplate, Provider, Settings, parse_extra_specs};
use remuda_wire::convert::Violations;
use remuda_wire::v1::{self, Role};
use tokio_util::sync::CancellationToken;

use crate::args::{ArchArg, Context, HostsServeArgs};
use crate::commands::account::InviteTemplate;
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::{daemon, names};

/// The values that `--interval` accepts.
const INTERVAL_RANGE: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(600);

/// Manages a pool's hosts until a signal arrives. Fails only if it cannot start.
pub(super) async fn serve(context: &Context, client: Client, args: &HostsServeArgs) -> Result<(), Failure> {
    if !INTERVAL_RANGE.contains(&args.interval) || args.provider_timeout.is_zero() {
        return Err(Failure::usage("--interval must be from 100ms to 10m, and --provider-timeout above zero"));
    }
    let config = args.provider_config.clone();
    std::fs::metadata(&config).map_err(|error| Failure::File(format!("{}: {error}", config.display())))?;
    let template = machine_template(args)?;
    let invites = invite_template(context, &client, args)?;

    let pool = names::full_pool_name(&args.pool);
    let hosts = client.request(v1::ListHostsRequest { pool: pool.clone(), ..Default::default() }).await?;
    check_role(&client).await?;

    let stop = CancellationToken::new();
    daemon::shut_down_on_signal(&stop)?;
    tracing::info!(pool, max = hosts.settings.unwrap_or_default().max, "ready: managing the pool's hosts");
    notify::ready();
    let follows_replicas = args.advertise.is_empty();
    let settings = Settings {
        client: client.clone(),
        pool,
        actor: user_at_host(),
        interval: args.interval,
        provider: Provider { program: args.provider.clone(), config, timeout: args.provider_timeout },
        template,
        encode_invite: Box::new(move |token| match client.endpoints().replicas() {
            replicas if follows_replicas && !replicas.is_empty() => invites.at(replicas).encode(token),
            _ => invites.encode(token),
        }),
    };
    Controller::new(settings, &hosts).serve(&stop).await;
    Ok(())
}

/// Validates the options that describe new machines, and reads the provider-specific options from the `--extra-specs`
/// file.
fn machine_template(args: &HostsServeArgs) -> Result<MachineTemplate, Failure> {
    let (arch, arch_label) = match args.arch {
        ArchArg::Amd64 => ("amd64", "x86_64"),
        ArchArg::Arm64 => ("arm64", "aarch64"),
    };
    let mut labels = labels::parse_labels("--label", &args.label).map_err(Failure::usage)?;
    if labels.insert("host".to_owned(), "a-new-host".to_owned()).is_some() {
        return Err(Failure::usage("--label: the label host is always the host's name"));
    }
    for (key, value) in [("os", "linux"), ("arch", arch_label)] {
        labels.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }

    let mut violations = Violations::default();
    violations.labels("--label", &labels);
    if let Some(violation) = violations.0.first() {
        return Err(Failure::usage(format!("{}: {}", violation.field, violation.description)));
    }

    let read_specs = |path: &Path| {
        let specs = files::read(path).map_err(|error| error.to_string()).and_then(|text| parse_extra_specs(&text));
        specs.map_err(|problem| Failure::File(format!("--extra-specs {}: {problem}", path.display())))
    };
    Ok(MachineTemplate {
        workers: args.workers,
        labels: labels.into_iter().collect(),
        image: args.image.clone(),
        flavor: args.flavor.clone(),
        arch,
        extra_specs: args.extra_specs.as_deref().map(read_specs).transpose()?.unwrap_or_default(),
    })
}

fn invite_template(context: &Context, client: &Client, args: &HostsServeArgs) -> Result<InviteTemplate, Failure> {
    let ca = context.ca_text()?.ok_or_else(|| {
        Failure::usage(
            "hosts join with an invite, which needs the CA certificate of a cluster that uses TLS: select a saved \
             login with --cluster, or pass --ca",
        )
    })?;

    let endpoints = if args.advertise.is_empty() { client.endpoints().urls() } else { args.advertise.clone() };
    if endpoints.iter().any(|endpoint| endpoint.starts_with("unix:")) {
        return Err(Failure::usage("hosts cannot use a local socket: name the cluster's endpoints with --advertise"));
    }
    InviteTemplate::new(endpoints, &ca)
}

/// Checks that the caller's account may manage hosts, so that a wrong role is reported at startup and not when the
/// first host is needed.
async fn check_role(client: &Client) -> Result<(), Failure> {
    let account = client.request(v1::WhoAmIRequest {}).await?.account;
    if account.is_some_and(|account| matches!(account.role(), Role::Hosts | Role::Admin)) {
        return Ok(());
    }
    Err(Failure::usage(
        "this needs an account from `remuda account create NAME --role hosts --pools POOL`, in a cluster that \
         requires accounts",
    ))
}
