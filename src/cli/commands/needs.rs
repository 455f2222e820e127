//! The `remuda needs` command, which lists the problems that the cluster cannot resolve without an operator.

use remuda_wire::v1::ListNeedsRequest;

use crate::args::Context;
use crate::error::Failure;
use crate::output;

pub(crate) async fn list_problems_needing_attention(context: &Context) -> Result<(), Failure> {
    let answer = context.client()?.ask(ListNeedsRequest::default()).await?;
    output::print(context.output, &answer)?;
    match answer.needs.len() {
        0 => Ok(()),
        1 => Err(Failure::Unhealthy("one thing needs attention".to_owned())),
        many => Err(Failure::Unhealthy(format!("{many} things need attention"))),
    }
}
