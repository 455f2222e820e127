//! Checks once whether a pool's template is outdated, and builds and tests a new one if it is.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use remuda_daemon::locked_file::LockedFile;
use remuda_wire::convert::root::root_source;
use remuda_wire::image::ImageName;
use remuda_wire::v1::RootSettings;
use tokio::sync::watch;

use super::trial::Trial;
use super::{TemplateStatus, as_one_line};
use crate::host::Host;
use crate::images::{ImagePuller, PullErrorKind, PullProgress};
use crate::processes::{StepControl, StepError};
use crate::rootfs::builder::{Passed, TemplateBuilder, run_blocking};
use crate::rootfs::fetch::FetchRecord;
use crate::rootfs::freshness::{self, SourceState};
use crate::rootfs::lease;
use crate::rootfs::source::TemplateSource;
use crate::rootfs::store::{self, CurrentTemplate, Template};
use crate::sandbox::root::Image;

/// Pulls the container image that the pool's `root.image` setting now refers to. Returns `None` if that is unset.
///
/// If the container registry is down, this falls back to the image of the `newest` template, unless the tag is known to
/// refer to another image by now.
async fn current_image(
    builder: &TemplateBuilder,
    settings: &RootSettings,
    puller: &ImagePuller,
    status: &watch::Sender<TemplateStatus>,
    newest: Option<&Template>,
) -> Result<Option<Image>, StepError> {
    if settings.image.is_empty() {
        return Ok(None);
    }

    let name: ImageName = settings.image.parse().map_err(io::Error::other)?;
    let (progress, mut observed) = watch::channel(PullProgress::default());
    let report_download = async {
        let _ = observed.wait_for(|progress| progress.total_bytes > 0).await;
        status.send_modify(|status| status.is_building = true);
        std::future::pending().await
    };
    let pulled = tokio::select! {
        pulled = builder.pull_image(&name, settings, puller, &progress) => pulled?,
        never = report_download => never,
    };

    let previous = newest.and_then(|newest| newest.image.as_ref());
    let previous = previous.filter(|image| puller.last_digest(&name).is_none_or(|digest| digest == image.digest));
    let (image, outage) = match (pulled, previous) {
        (Ok(image), _) => (image, progress.borrow().outage.clone()),
        (Err(error), Some(previous)) if error.kind == PullErrorKind::Unavailable => {
            tracing::warn!(image = settings.image, %error, "cannot check whether a pool's image has changed");
            (previous.clone(), Some(error))
        }
        (Err(error), _) => {
            return Err(io::Error::other(format!("root.image: cannot pull {}: {error}", settings.image)).into());
        }
    };

    // An image that is named by its digest cannot be outdated.
    let failed_check = outage.filter(|_| name.digest().is_none()).map(|error| as_one_line(&error));
    status.send_modify(|status| status.failed_check = failed_check);
    Ok(Some(image))
}

/// Rebuilds the pool's root file system template if it no longer matches `settings`, or if the files or the image from
/// which it was built have changed.
pub(super) async fn rebuild_if_outdated(
    builder: &TemplateBuilder,
    settings: &RootSettings,
    puller: &ImagePuller,
    status: &watch::Sender<TemplateStatus>,
) -> Result<(), StepError> {
    builder.roots.host().retry_inconclusive_detection()?;
    lease::check_host_supports_fresh_roots(&builder.roots)?;

    // Jobs can use the previous template while a newer one is being built, if the pool's settings still describe it.
    let mut failed_test = None;
    if status.borrow().current.is_none()
        && let Some(stored) = CurrentTemplate::load(&builder.roots).filter(|stored| stored.template.is_for(settings))
    {
        let previous = CurrentTemplate { settings: settings.clone(), ..stored.clone() };
        match builder.test_template(&previous).await {
            Ok(_) => {
                if previous != stored {
                    previous.save(&builder.roots)?;
                }
                publish(builder, status, previous, stored.settings != *settings);
            }
            Err(error) => failed_test = Some((previous, error)),
        }
    }

    let template = up_to_date_template(builder, settings, puller, status).await;
    let wanted = template.map(|(template, lock)| (CurrentTemplate { settings: settings.clone(), template }, lock));
    let (wanted, _lock) = match (wanted, failed_test) {
        (Ok((wanted, _)), Some((previous, error))) if wanted == previous => return Err(error),
        (Err(StepError::Io(error)), Some((_, test_error))) if error.to_string() != test_error.to_string() => {
            return Err(io::Error::other(format!("{error}; the previous template is unusable: {test_error}")).into());
        }
        (wanted, _) => wanted?,
    };

    adopt(builder, status, wanted).await
}

/// Makes `wanted` the current template if it works, or asks for a worker's trial if the builder cannot tell. The caller
/// must hold the template's lock.
async fn adopt(
    builder: &TemplateBuilder,
    status: &watch::Sender<TemplateStatus>,
    wanted: CurrentTemplate,
) -> Result<(), StepError> {
    status.send_modify(|status| drop(status.trial.take_if(|trial| *trial.candidate != wanted)));
    store::release_candidate(&builder.roots.kept())?;
    if status.borrow().current.as_deref() == Some(&wanted) {
        return Ok(());
    }

    let has_passed_trial = status.borrow().trial.as_ref().is_some_and(Trial::has_passed);
    let passed = if has_passed_trial { Passed::WithPoolSettings } else { builder.test_template(&wanted).await? };
    if passed == Passed::OnlyInPrivateNetwork && status.borrow().current.is_some() {
        wanted.template.keep_as_candidate(&builder.roots.kept())?;
        status.send_modify(|status| {
            if !builder.cancel.is_cancelled() {
                status.trial.get_or_insert_with(|| Trial::new(wanted)).is_due = true;
            }
        });
        return Ok(());
    }

    wanted.save(&builder.roots)?;
    publish(builder, status, wanted, false);
    Ok(())
}

/// Makes a template that has passed its test the current one, unless the pool's settings have changed since.
fn publish(
    builder: &TemplateBuilder,
    status: &watch::Sender<TemplateStatus>,
    tested: CurrentTemplate,
    is_building: bool,
) {
    // A change of settings cancels the builder before it resets the status, so check while the status is locked.
    status.send_modify(|status| {
        if !builder.cancel.is_cancelled() {
            status.current = Some(Arc::new(tested));
            status.is_building = is_building;
            status.failure = None;
            status.trial = None;
        }
    });
}

/// Finds or builds the template for `settings` and the present state of its source. Also returns the lock that keeps
/// the template from being deleted.
async fn up_to_date_template(
    builder: &TemplateBuilder,
    settings: &RootSettings,
    puller: &ImagePuller,
    status: &watch::Sender<TemplateStatus>,
) -> Result<(Template, LockedFile), StepError> {
    let host = Arc::clone(builder.roots.host());
    let directory = store::templates_directory(&host)?;
    let key = store::template_name_prefix(settings);
    let control = StepControl::new(Duration::MAX, &builder.cancel);
    let lock = store::lock(&directory, &key, &control).await?;

    let newest = store::newest_template(&directory, &key);
    let image = current_image(builder, settings, puller, status, newest.as_ref()).await?;

    let record = FetchRecord::new(&directory, &settings.from);
    let source_lock = if settings.fetch.is_empty() { None } else { Some(record.lock(&control).await?) };
    let is_current = match &newest {
        Some(template) => {
            let source =
                observe_source(host, settings, image.clone(), &record, template.fingerprint.clone(), control).await?;
            freshness::is_current(builder.roots.pool(), settings, &source, template)
        }
        None => false,
    };
    drop(source_lock);

    let template = match newest {
        Some(newest) if is_current => newest,
        newest => {
            status.send_modify(|status| status.is_building = true);
            let template = builder.build_template(settings, image, newest.is_none()).await?;
            tracing::info!(template = %template.folder.display(), from = root_source(settings), "template made");
            template
        }
    };
    Ok((template, lock))
}

/// Finds out what a template's source is like now. If that is the host, also removes the files that it has restricted
/// from its templates.
async fn observe_source(
    host: Arc<Host>,
    settings: &RootSettings,
    image: Option<Image>,
    record: &FetchRecord,
    known_fingerprint: String,
    control: StepControl,
) -> Result<SourceState, StepError> {
    let source = match (image, TemplateSource::resolve(&settings.from, &host)) {
        (Some(image), _) => return Ok(SourceState::Image(image)),
        _ if record.is_unfinished()? => return Ok(SourceState::Incomplete),
        (None, Err(_)) => return Ok(SourceState::Missing),
        (None, Ok(source)) => source,
    };

    let origin = if settings.fetch.is_empty() { None } else { record.origin()? };
    let shown = settings.show.clone();
    run_blocking(move || {
        let scan = source.scan(&host, None, &control)?;
        scan.remove_restricted_files(&host)?;
        scan.check_complete(&shown)?;
        if let Some((_, file)) = scan.latest_change.filter(|_| scan.fingerprint != known_fingerprint) {
            tracing::info!(latest_change = %file.display(), "the source of a template has changed");
        }
        Ok(SourceState::Files { fingerprint: scan.fingerprint, origin })
    })
    .await
}
