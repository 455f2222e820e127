//! The `remuda hosts` commands, which show a pool's managed hosts and run the controller that creates and deletes them.

mod serve;

use remuda_client::{CallOptions, Client};
use remuda_wire::v1;

use crate::args::{Context, HostsCommand};
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::output::host_tables::describe_blocked_drain;
use crate::{names, output, run_until_signal};

pub(crate) async fn run_hosts_command(context: &Context, command: HostsCommand) -> Result<(), Failure> {
    let client = context.client()?;
    let write = || CallOptions::default().with_effect();

    match command {
        HostsCommand::Serve(args) => serve::serve(context, client, &args).await,
        HostsCommand::List(args) => {
            run_until_signal(async {
                let pool = names::resolve_pool_or_worker(&client, args.pool.as_deref()).await?;
                output::print(
                    context.output,
                    &client.request(v1::ListHostsRequest { pool, ..Default::default() }).await?,
                )
            })
            .await
        }
        HostsCommand::Drain { host, pool, reason, discard_results } => {
            run_until_signal(async {
                let pool = names::resolve_pool_or_worker(&client, pool.pool.as_deref()).await?;
                let request = v1::DrainHostRequest {
                    pool: pool.clone(),
                    host: host.clone(),
                    reason,
                    actor: user_at_host(),
                    etag: String::new(),
                    keep_results: !discard_results,
                    machine_gone: false,
                };
                let response = client.request_with(write(), request).await?.answer;

                let obstacle = find_obstacle_to_drain(&client, pool, &host).await;
                if let Some(obstacle) = obstacle.as_ref().filter(|_| output::is_interactive(context.output)) {
                    return output::print_line(obstacle);
                }
                output::print_problems(obstacle);
                output::print(context.output, &response)
            })
            .await
        }
        HostsCommand::Adopt { pool } => {
            let request = v1::AdoptHostsRequest { pool: names::full_pool_name(&pool), actor: user_at_host() };
            run_until_signal(async {
                output::print(context.output, &client.request_with(write(), request).await?.answer)
            })
            .await
        }
    }
}

/// Says what keeps a drained host from being deleted. Returns `None` if the drain will finish by itself.
async fn find_obstacle_to_drain(client: &Client, pool: String, name: &str) -> Option<String> {
    let hosts = match client.request(v1::ListHostsRequest { pool, ..Default::default() }).await {
        Ok(response) => response.hosts,
        Err(error) => return Some(format!("The drain has begun, but its progress is unknown: {}", error.message())),
    };

    hosts.iter().find(|host| host.name == name).and_then(describe_blocked_drain)
}
