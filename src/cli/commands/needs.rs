//! The `remuda needs` command, which lists the problems that the cluster cannot resolve without an operator.

use remuda_wire::v1::ListNeedsRequest;

use super::cluster::{describe_unavailable_replicas, fetch_status};
use crate::args::Context;
use crate::error::Failure;
use crate::output;

pub(crate) async fn list_problems_needing_attention(context: &Context) -> Result<(), Failure> {
    let client = context.client()?;
    let response = client.request(ListNeedsRequest::default()).await?;
    output::print(context.output, &response)?;

    let mut problems = match response.needs.len() {
        0 => Vec::new(),
        1 => vec!["one thing needs attention".to_owned()],
        many => vec![format!("{many} things need attention")],
    };
    // A cluster that cannot commit may still serve reads. An account for some pools may not ask about the replicas.
    if let Some(problem) = fetch_status(&client).await.ok().as_ref().and_then(describe_unavailable_replicas) {
        problems.push(format!("{problem}\n`remuda cluster status` has the details"));
    }
    if problems.is_empty() { Ok(()) } else { Err(Failure::Unhealthy(problems.join("\n"))) }
}
