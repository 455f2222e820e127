//! A metric family with one label whose values are chosen by users, such as the names of cleaning steps.

use hashbrown::HashMap;
use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;

/// The maximum number of values that get their own series. It is twice the number of steps that one plan can have.
pub(super) const MAX_VALUES: usize = 128;
/// The label value that stands for all values beyond [`MAX_VALUES`].
const OVERFLOW_VALUE: &str = "(other)";

type SingleLabelFamily<M> = Family<[(&'static str, String); 1], M, fn() -> M>;

/// A metric family that gives up to [`MAX_VALUES`] label values a series each. All further values share one series.
pub(super) struct BoundedFamily<M> {
    label: &'static str,
    family: SingleLabelFamily<M>,
    /// The metric of each value that has its own series. Unlike the family, this map is searched without allocating.
    by_value: Mutex<HashMap<String, M>>,
}

impl<M: Clone> BoundedFamily<M> {
    pub(super) fn new(label: &'static str, new_metric: fn() -> M) -> Self {
        Self { label, family: Family::new_with_constructor(new_metric), by_value: Mutex::default() }
    }

    /// Returns the underlying metric family, for adding it to the Prometheus registry.
    pub(super) fn family(&self) -> SingleLabelFamily<M> {
        self.family.clone()
    }

    /// Calls `update` with the metric of `value`, or with the shared metric if there is no room for another series.
    pub(super) fn update<T>(&self, value: &str, update: impl FnOnce(&M) -> T) {
        let mut by_value = self.by_value.lock();
        if let Some(metric) = by_value.get(value) {
            update(metric);
        } else if by_value.len() < MAX_VALUES {
            update(by_value.entry(value.to_owned()).or_insert(self.metric(value)));
        } else {
            update(&self.metric(OVERFLOW_VALUE));
        }
    }

    /// Returns `true` if new values no longer get their own series.
    pub(super) fn is_full(&self) -> bool {
        self.by_value.lock().len() >= MAX_VALUES
    }

    /// Removes the series of every value for which `keep` returns `false`.
    pub(super) fn retain(&self, keep: impl Fn(&str) -> bool) {
        for (value, _) in self.by_value.lock().extract_if(|value, _| !keep(value)) {
            self.family.remove(&[(self.label, value)]);
        }
    }

    fn metric(&self, value: &str) -> M {
        self.family.get_or_create_owned(&[(self.label, value.to_owned())])
    }
}
