//! Checks once whether a pool's template is outdated, and builds and tests a new one if it is.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use remuda_wire::convert::root::root_source;
use remuda_wire::image::ImageName;
use remuda_wire::v1::RootSettings;
use tokio::sync::watch;

use super::{TemplateStatus, as_one_line};
use crate::images::{ImagePuller, PullErrorKind, PullProgress};
use crate::processes::{StepControl, StepError};
use crate::rootfs::builder::{TemplateBuilder, run_blocking};
use crate::rootfs::lease;
use crate::rootfs::source::TemplateSource;
use crate::rootfs::store::{self, CurrentTemplate, Template};
use crate::sandbox::root::Image;

/// The delay between attempts to take the lock for building a root file system template. Templates with the same
/// settings share one lock.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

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
    let host = Arc::clone(builder.roots.host());
    host.retry_inconclusive_detection()?;
    lease::check_host_supports_fresh_roots(&builder.roots)?;

    // Jobs can use the template of an earlier agent process while a newer one is being built.
    let mut failed_test = None;
    if status.borrow().current.is_none()
        && let Some(stored) = CurrentTemplate::load(&builder.roots)
    {
        match builder.test_template(&stored).await {
            Ok(()) => status.send_modify(|status| {
                status.is_building = stored.settings != *settings;
                status.current = Some(Arc::new(stored));
            }),
            Err(error) => failed_test = Some((stored, error)),
        }
    }

    let directory = store::templates_directory(&host)?;
    let key = store::template_name_prefix(settings);
    let control = StepControl::new(Duration::MAX, &builder.cancel);
    let _lock = loop {
        match store::try_lock_template(&directory, &key)? {
            Some(lock) => break lock,
            None => control.check()?,
        }
        tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
    };

    let newest = store::newest_template(&directory, &key);
    let image = current_image(builder, settings, puller, status, newest.as_ref()).await?;
    // If the source has disappeared, keep its template, unless the source can be fetched again.
    let is_fresh = match (&newest, TemplateSource::resolve(&settings.from, &host)) {
        (Some(newest), _) if image.is_some() => newest.image == image,
        // Breaking the links in place would change the template under running jobs, so it is rebuilt.
        (Some(newest), Ok(TemplateSource::Folder(_))) if !newest.copies_directories => false,
        (Some(newest), Ok(source)) => {
            run_blocking(move || source.fingerprint(&host, None, &control)).await? == newest.fingerprint
        }
        (Some(_), Err(_)) => settings.fetch.is_empty(),
        (None, _) => false,
    };

    let template = match newest {
        Some(newest) if is_fresh => newest,
        newest => {
            status.send_modify(|status| status.is_building = true);
            let template = builder.build_template(settings, image, newest.is_none()).await?;
            tracing::info!(template = %template.folder.display(), from = root_source(settings), "template made");
            // Update the stamp, since `fetch` may have changed the source.
            status.send_modify(|status| {
                status.source_change_indicator = TemplateSource::source_change_indicator(&settings.from)
            });
            template
        }
    };

    let wanted = CurrentTemplate { settings: settings.clone(), template };
    if status.borrow().current.as_deref() != Some(&wanted) {
        match failed_test {
            Some((stored, error)) if stored == wanted => return Err(error),
            _ => builder.test_template(&wanted).await?,
        }
        wanted.save(&builder.roots)?;
        status.send_modify(|status| {
            (status.current, status.is_building, status.failure) = (Some(Arc::new(wanted)), false, None)
        });
    }
    Ok(())
}
