//! The `remuda hosts` commands, which show a pool's managed hosts and run the controller that creates and deletes them.

mod serve;

use remuda_client::CallOptions;
use remuda_wire::v1;

use crate::args::{Context, HostsCommand};
use crate::commands::worker::user_at_host;
use crate::error::Failure;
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
                    pool,
                    host,
                    reason,
                    actor: user_at_host(),
                    etag: String::new(),
                    keep_results: !discard_results,
                };
                output::print(context.output, &client.request_with(write(), request).await?.answer)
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
