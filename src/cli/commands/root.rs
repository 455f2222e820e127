//! Prepares the job's root file system on a newly leased worker as `--image` and `--network` specify, and shows the
//! progress of pulling the image.
//!
//! A pull is shown as one updating line in a terminal, and as two lines otherwise. Nothing is shown for an image that
//! the worker's host already has.

use std::mem::DropGuard;

use futures_util::future::try_join_all;
use remuda_client::execution::RootOptions;
use remuda_client::{Acquire, Client, JobReport, Lease};
use remuda_wire::v1;

use crate::commands::remote::forward::wait_until_lost;
use crate::error::Failure;
use crate::output::formatting::format_size;
use crate::output::streams::print_note;
use crate::output::terminal::{StatusLine, stderr_is_terminal};
use crate::signals::spawn_final_request;

/// Prepares the job's root file system on a leased worker, pulling its container image if needed. The lease must
/// already be renewed in the background. Does nothing if `options` are the default.
pub(crate) async fn prepare_root(client: &Client, lease: &Lease, options: &RootOptions) -> Result<(), Failure> {
    let image = options.image.as_ref().map(ToString::to_string).unwrap_or_default();
    let mut status_line = StatusLine::default();
    let mut is_announced = false;
    let prepared = client.prepare_root(lease.key(), options, |progress| {
        let total = format_size(progress.total_bytes);
        if progress.total_bytes > 0 && stderr_is_terminal() {
            status_line.show(&format!("pulling {image}: {} of {total}", format_size(progress.downloaded_bytes)));
        } else if progress.total_bytes > 0 && !std::mem::replace(&mut is_announced, true) {
            print_note(format_args!("remuda: pulling {image} ({total})"));
        }
    });

    let mut watched = lease.clone();
    let prepared = tokio::select! {
        biased;
        prepared = prepared => prepared?,
        failure = wait_until_lost(&mut watched) => return Err(failure),
    };

    if is_announced {
        print_note(format_args!("remuda: pulled {}", prepared.image));
    }
    if !prepared.warning.is_empty() {
        print_note(format_args!("warning: {}", prepared.warning));
    }
    Ok(())
}

/// Prepares the job's root file system on each worker that `request` has leased, and moves the job away from hosts that
/// cannot pull its image. If that fails or the future is dropped, all of the workers are returned.
///
/// Each lease must be renewed in the background. It comes with its description, which is replaced along with it.
pub(crate) async fn prepare_roots_or_return(
    client: &Client,
    request: &Acquire,
    held: Vec<(Lease, v1::Lease)>,
    options: &RootOptions,
) -> Result<Vec<(Lease, v1::Lease)>, Failure> {
    // A signal drops this future. The workers are then returned in the background, and the process waits for that.
    let mut held = DropGuard::new(held, |held| {
        for (lease, _) in held {
            let client = client.clone();
            spawn_final_request(async move { client.begin_return(lease.key(), JobReport::NotStarted).await });
        }
    });

    let prepared = try_join_all(held.iter_mut().map(|held| prepare_or_move(client, request, held, options))).await;

    let held = DropGuard::dismiss(held);
    for (lease, _) in held.iter().filter(|_| prepared.is_err()) {
        // If this fails, the worker is freed when its lease expires.
        drop(client.begin_return(lease.key(), JobReport::NotStarted).await);
    }
    prepared.map(|_| held)
}

async fn prepare_or_move(
    client: &Client,
    request: &Acquire,
    held: &mut (Lease, v1::Lease),
    options: &RootOptions,
) -> Result<(), Failure> {
    let mut failed = Vec::new();
    while let Err(failure) = prepare_root(client, &held.0, options).await {
        let Failure::Call(error) = &failure else { return Err(failure) };
        let moved = Box::pin(client.move_after_failed_pull(request, held.0.key(), error, &mut failed)).await;
        let (key, granted) = moved.ok_or(failure)?;
        *held = (client.hold(key), granted);
    }
    Ok(())
}
