//! Generates the error reference page from the table of error codes that replicas use.

use remuda_wire::convert::upper_snake_case;
use remuda_wire::reasons::{self, Effect, Reason, Scope};
use tonic::Code;

use super::page::{Page, inline_code, to_markdown_sentence};

const PAGE_INTRO: &str = "\
This page lists every reason for which a call to a cluster or an agent can fail, grouped by gRPC status code. You can \
find the reason in the status's `google.rpc.ErrorInfo`, in the Rust client's `Error::reason()`, and on the last line \
of an error that `remuda` prints. `remuda explain REASON` shows the entry for one reason.

An error is about the request, the cluster or one replica. After an error about one replica, try another one, or open \
a new connection if you use a load balancer. Remuda's own clients do that for you.

The outcome tells you whether the call had an effect. `absent` means that it had none and never will. `unknown` means \
that it may have had one, or may still have one. If the outcome depends on the call, each error reports its own. \
[The gRPC guide](../guides/grpc.md#absent-and-unknown) explains how to retry.";

/// Returns the error reference page as Markdown.
pub(super) fn render_page() -> String {
    let mut page = Page::new("Errors", PAGE_INTRO);
    let mut codes: Vec<Code> = Vec::new();
    for reason in reasons::ALL {
        if !codes.contains(&reason.code) {
            codes.push(reason.code);
        }
    }
    for status in codes {
        page.section(2, &upper_snake_case(&format!("{status:?}")));
        let rows: Vec<_> =
            reasons::ALL.iter().filter(|reason| reason.code == status).map(|reason| reason_row(reason)).collect();
        page.table(["Reason", "About", "Outcome", "Retry unchanged", "Meaning", "What to do"], &rows);
    }
    page.finish()
}

fn reason_row(reason: &Reason) -> [String; 6] {
    let scope = match reason.scope {
        Scope::Request => "request",
        Scope::Cluster => "cluster",
        Scope::Replica => "replica",
    };
    let outcome = match reason.effect {
        Effect::Absent => "absent",
        Effect::Unknown => "unknown",
        Effect::PerCall => "depends",
    };
    let retry = match reason.retry_after_ms {
        0 => String::new(),
        wait => format!("after {wait} ms"),
    };
    [
        inline_code(reason.name),
        scope.to_owned(),
        outcome.to_owned(),
        retry,
        to_markdown_sentence(reason.meaning),
        to_markdown_sentence(reason.remedy),
    ]
}
