//! The lifecycle script in which one operator services a host while other reasons keep some of its workers out.

use remuda_wire::v1::worker::State::{Available, Maintenance, Ready};
use remuda_wire::v1::{self, JobOutcome, source};

use super::obligations::{finish_cleaning, impose, revision_of, revoke};
use super::stage::{Stage, Step};
use crate::history::observations::{Detail, Obligation, OrderSource};
use crate::plan::pools::short_name;

const HOST: &str = "host=h";

fn source_to_proto(source: &OrderSource) -> v1::Source {
    match source {
        OrderSource::Worker => v1::Source { kind: source::Kind::Worker.into(), ..Default::default() },
        OrderSource::Selection(text) => {
            v1::Source { kind: source::Kind::Selection.into(), selection: text.clone(), pool: String::new() }
        }
    }
}

/// Returns the operator who chooses workers in this way. The other scripts name workers, and send no actor.
fn actor_of(source: &OrderSource) -> String {
    match source {
        OrderSource::Worker => String::new(),
        OrderSource::Selection(text) => format!("operator of {text}"),
    }
}

/// Orders a cordon or Maintenance, and records it for the `obligations` checker.
async fn order(stage: &Stage, worker: &str, obligation: Obligation, given: OrderSource) -> Step {
    let name = stage.name(worker);
    let source = Some(source_to_proto(&given));
    let actor = actor_of(&given);
    let header = if obligation == Obligation::Cordon {
        stage.write(v1::CordonWorkerRequest { name: name.clone(), source, actor, ..Default::default() }).await?.header
    } else {
        stage.write(v1::SetMaintenanceRequest { name: name.clone(), source, actor, ..Default::default() }).await?.header
    };

    let revision = revision_of(header)?;
    stage.record(&Detail::Imposed { worker: short_name(&name), obligation, revision, source: Some(given) })
}

/// Takes back the cordon and the Maintenance that were ordered for the whole host.
async fn end_service(stage: &Stage, worker: &str) -> Step {
    let name = stage.name(worker);
    let host = OrderSource::Selection(HOST.into());
    let source = Some(source_to_proto(&host));
    let actor = actor_of(&host);
    let read = stage.request(v1::GetWorkerRequest { name: name.clone(), read: None }).await?;
    stage.record(&Detail::Revoking {
        worker: short_name(&name),
        after: revision_of(read.header)?,
        source: Some(host),
    })?;

    stage
        .write(v1::ResumeWorkerRequest {
            name: name.clone(),
            source: source.clone(),
            actor: actor.clone(),
            ..Default::default()
        })
        .await?;
    stage.write(v1::UncordonWorkerRequest { name, source, actor, ..Default::default() }).await?;
    finish_cleaning(stage, worker).await
}

/// Undoing the orders for a host leaves the orders for single workers, other selections and declarations in force.
pub(super) async fn two_operators(stage: &mut Stage) -> Step {
    let cases = [
        ("maintained", Maintenance),
        ("cordoned", Ready),
        ("selected", Maintenance),
        ("broken", Maintenance),
        ("ordinary", Available),
    ];
    stage.create(Stage::settings(), &cases.map(|(worker, _)| worker)).await?;

    order(stage, "maintained", Obligation::Maintenance, OrderSource::Worker).await?;
    order(stage, "cordoned", Obligation::Cordon, OrderSource::Worker).await?;
    order(stage, "selected", Obligation::Maintenance, OrderSource::Selection("gpu".into())).await?;
    stage.lease("broken", "").await?;
    stage.end_lease("broken", JobOutcome::Success).await?;
    impose(stage, "broken", Obligation::Broken).await?;
    finish_cleaning(stage, "broken").await?;

    for (worker, state) in cases {
        for obligation in [Obligation::Cordon, Obligation::Maintenance] {
            order(stage, worker, obligation, OrderSource::Selection(HOST.into())).await?;
        }
        end_service(stage, worker).await?;
        stage.expect_state(worker, state, "the end of its host's service").await?;
    }
    revoke(stage, "maintained").await
}
