//! The `remuda returns` commands, which show how workers were cleaned and checked after their leases. The `remuda
//! return` command is in `returning.rs`.

use remuda_client::Client;
use remuda_wire::v1;

use crate::args::{Context, ReturnGetArgs, ReturnsCommand};
use crate::error::Failure;
use crate::{names, output};

/// The largest number of records that a replica sends in one `ListReturns` response.
const MAX_PAGE_SIZE: i32 = 1_000;

pub(crate) async fn run_returns_command(context: &Context, command: ReturnsCommand) -> Result<(), Failure> {
    let client = context.client()?;
    match command {
        ReturnsCommand::List(args) => {
            let parent = match (&args.pool, &args.worker) {
                (Some(pool), _) => names::full_pool_name(pool),
                (None, Some(worker)) => names::resolve_worker(&client, worker).await?.to_string(),
                (None, None) => String::new(),
            };
            let request = v1::ListReturnsRequest { parent, page_size: MAX_PAGE_SIZE, ..Default::default() };
            let returns = match args.last {
                Some(count) => list_newest_returns(&client, request, count).await?,
                None => client.list(request).await?,
            };
            output::print(context.output, &returns)
        }
        ReturnsCommand::Get(args) => {
            let name = resolve_return_name(&client, &args).await?;
            let ret = client.wait_return(&name, args.wait).await?;
            output::print(context.output, &v1::GetReturnResponse { header: None, ret: Some(ret) })
        }
    }
}

/// Lists the `count` newest records of workers being given back and cleaned, fetching no more pages than that takes.
async fn list_newest_returns(
    client: &Client,
    mut request: v1::ListReturnsRequest,
    count: usize,
) -> Result<v1::ListReturnsResponse, Failure> {
    request.page_size = i32::try_from(count).unwrap_or(i32::MAX).min(MAX_PAGE_SIZE);
    let mut listed = client.list_until(request, |listed| listed.returns.len() >= count).await?;

    listed.returns.truncate(count);
    listed.next_page_token.clear();
    Ok(listed)
}

async fn resolve_return_name(client: &Client, args: &ReturnGetArgs) -> Result<String, Failure> {
    if args.name.contains("/returns/") {
        return Ok(args.name.clone());
    }
    let worker = names::resolve_worker(client, &args.name).await?;
    let request = v1::GetWorkerRequest { name: worker.to_string(), read: None };
    let last = client.request(request).await?.worker.map(|w| w.last_return).unwrap_or_default();
    if last.is_empty() { Err(Failure::NotFound(format!("{worker} has not been returned yet"))) } else { Ok(last) }
}
