//! The `remuda returns` commands, which show how workers were cleaned and checked after their leases. The `remuda
//! return` command is in `returning.rs`.

use remuda_client::Client;
use remuda_wire::v1;

use crate::args::{Context, ReturnGetArgs, ReturnsCommand};
use crate::error::Failure;
use crate::output::Format;
use crate::output::returns::ReturnsPrinter;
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
            list_returns(&client, context.output, parent, args.last.unwrap_or(usize::MAX)).await
        }
        ReturnsCommand::Get(args) => {
            let name = resolve_return_name(&client, &args).await?;
            let ret = client.wait_return(&name, args.wait).await?;
            output::print(context.output, &v1::GetReturnResponse { header: None, ret: Some(ret) })
        }
    }
}

/// Prints the `count` newest returns under `parent`. Each page is printed while the next one is being fetched.
async fn list_returns(client: &Client, format: Format, parent: String, mut count: usize) -> Result<(), Failure> {
    let page_size = i32::try_from(count).unwrap_or(i32::MAX).min(MAX_PAGE_SIZE);
    let mut pages = client.pages(v1::ListReturnsRequest { parent, page_size, ..Default::default() });
    let mut page = pages.next().await?;
    let mut printer = ReturnsPrinter::new(format, page.header.take());
    let mut oldest_printed = u64::MAX;

    loop {
        // The list starts over if its replica fails, or if the reader of our output pauses for a minute.
        let mut returns = page.returns;
        returns.retain(|ret| return_id(ret) < oldest_printed);
        returns.truncate(count);
        count -= returns.len();
        oldest_printed = returns.last().map_or(oldest_printed, return_id);

        if count == 0 || page.next_page_token.is_empty() {
            printer.print(returns)?;
            return printer.finish();
        }

        let printing = tokio::task::spawn_blocking(move || printer.print(returns).map(|()| printer));
        let next = pages.next().await;
        printer = printing.await.map_err(|error| Failure::other(error.to_string()))??;
        page = next?;
    }
}

/// Returns the number at the end of a return's name. A newer return has a higher one.
fn return_id(ret: &v1::Return) -> u64 {
    ret.name.rsplit('/').next().and_then(|id| id.parse().ok()).unwrap_or(0)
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
