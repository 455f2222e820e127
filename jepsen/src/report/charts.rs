//! Draws a run's SVG charts of throughput, latency, leaders and worker states. All charts share one time axis and shade
//! the faults.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use plotters::coord::combinators::WithKeyPoints;
use plotters::coord::types::RangedCoordi64;
use plotters::prelude::*;

use super::faults::{Fault, gaps};
use super::series::{Series, Step};
use super::stored_run::{StoredRun, call_end, waits};
use super::text::{count, duration, state};
use super::worker_timelines::{STATES, Timeline};

/// The maximum number of workers to draw. Those that were out of service the longest are chosen.
pub(super) const MAX_DRAWN_WORKERS: usize = 48;
/// The shortest write gap that is drawn, in nanoseconds. It is several times the normal gap on a busy machine.
const MIN_DRAWN_GAP_NANOS: u64 = 200_000_000;
/// The width of a chart in pixels. The label width and row height below are in pixels too.
const WIDTH: u32 = 1_100;
const LABELS: u32 = 150;
const ROW: u32 = 16;
/// The height of one row, or of one power of ten on a logarithmic axis, in chart units.
const UNIT: i64 = 100;
const FONT: (&str, u32) = ("sans-serif", 15);

const BLUE: RGBColor = RGBColor(31, 111, 178);
const ORANGE: RGBColor = RGBColor(194, 65, 12);
const GREY: RGBColor = RGBColor(139, 147, 156);
/// The legend entries for call results, in the order of `CallEnd`.
const CALL_END_LEGEND: [Key; 5] = [
    ("ok: changed", BLUE),
    ("ok: read", RGBColor(147, 193, 228)),
    ("fail: the log said no", RGBColor(201, 195, 184)),
    ("fail: it never happened", RGBColor(217, 139, 0)),
    ("info: unknown", RGBColor(179, 38, 125)),
];
const QUANTILES: [Key; 2] = [("p50", RGBColor(13, 59, 102)), ("p99", ORANGE)];
/// The color of each state in [`STATES`].
const STATE_COLOURS: [RGBColor; 7] = [
    BLUE,
    RGBColor(233, 180, 76),
    RGBColor(143, 208, 181),
    RGBColor(215, 235, 226),
    RGBColor(138, 99, 201),
    RGBColor(179, 38, 30),
    GREY,
];

/// A legend entry: a label and its color.
type Key = (&'static str, RGBColor);
/// A chart whose x axis is in nanoseconds and whose y axis is in chart-specific units.
type Plot<'a, 'b> =
    ChartContext<'a, SVGBackend<'b>, Cartesian2d<WithKeyPoints<RangedCoordi64>, WithKeyPoints<RangedCoordi64>>>;

/// The data that all charts are drawn from.
pub(super) struct Drawing<'a> {
    pub(super) stored: &'a StoredRun,
    pub(super) faults: &'a [Fault],
    pub(super) series: &'a Series,
}

/// The time span of one Raft term, and its leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LeaderTerm {
    /// The time by which the term's first entry was committed.
    pub(super) from: u64,
    /// The time by which the next term's first entry was committed.
    pub(super) until: u64,
    /// The term's leader, if it is known.
    pub(super) leader: Option<u64>,
}

/// A vertical axis: its value range, its height in pixels and its labels by value.
struct Scale {
    range: std::ops::Range<i64>,
    pixels: u32,
    labels: BTreeMap<i64, String>,
}

impl Scale {
    /// Creates an axis with one labeled row per name, from top to bottom. [`ground`] gives each row's baseline.
    fn rows(names: impl IntoIterator<Item = String>) -> Self {
        let labels: BTreeMap<_, _> =
            names.into_iter().enumerate().map(|(n, name)| (ground(n) + UNIT / 2, name)).collect();
        let rows = labels.len().max(1);
        Self { range: ground(rows - 1)..0, pixels: ROW * rows as u32, labels }
    }
}

fn ground(row: usize) -> i64 {
    -UNIT * (row as i64 + 1)
}

/// Returns the position of a duration on a logarithmic axis.
fn logarithm(nanos: u64) -> i64 {
    ((nanos.max(1) as f64).log10() * UNIT as f64) as i64
}

impl Drawing<'_> {
    /// Draws a chart's title, legend, axes and fault bands, then calls `draw` to add the data.
    fn chart(
        &self,
        title: &str,
        legend: &[Key],
        scale: Scale,
        draw: impl FnOnce(&mut Plot) -> Result<()>,
    ) -> Result<String> {
        let mut svg = String::new();
        let paper = SVGBackend::with_string(&mut svg, (WIDTH, scale.pixels + 60)).into_drawing_area();
        paper.fill(&WHITE)?;
        paper.draw(&Text::new(title, (LABELS as i32, 8), FONT.into_font().style(FontStyle::Bold)))?;

        let mut x = 340;
        for (words, colour) in legend {
            paper.draw(&Rectangle::new([(x, 8), (x + 10, 18)], colour.filled()))?;
            paper.draw(&Text::new(*words, (x + 14, 8), FONT))?;
            x += 34 + 6 * words.len() as i32;
        }

        let seconds = (self.series.length * self.series.steps.len() as u64) as f64 / 1e9;
        let ticks = RangedCoordi64::from(0..seconds as i64 + 1).key_points(12);
        let times = (0..(seconds * 1e9) as i64).with_key_points(ticks.iter().map(|at| at * 1_000_000_000).collect());
        let heights = scale.range.clone().with_key_points(scale.labels.keys().copied().collect());
        let mut frame = ChartBuilder::on(&paper);
        frame.margin_top(32).margin_right(20).x_label_area_size(28).y_label_area_size(LABELS);
        let mut plot = frame.build_cartesian_2d(times, heights)?;

        let time = |at: &i64| format!("{} s", at / 1_000_000_000);
        let label = |at: &i64| scale.labels[at].clone();
        let mut mesh = plot.configure_mesh();
        mesh.disable_mesh()
            .axis_style(GREY)
            .label_style(FONT)
            .x_label_formatter(&time)
            .y_label_formatter(&label)
            .draw()?;

        plot.draw_series(self.faults.iter().map(|fault| {
            let corners = [(fault.begun as i64, scale.range.start), (fault.ended as i64, scale.range.end)];
            Rectangle::new(corners, BLACK.mix(0.06).filled())
        }))?;
        draw(&mut plot)?;

        paper.present()?;
        drop((plot, paper));
        Ok(svg)
    }

    /// Draws a chart with one row of time intervals per name.
    fn bars(&self, title: &str, colour: RGBColor, rows: Vec<(String, Vec<(u64, u64)>)>) -> Result<String> {
        self.chart(title, &[], Scale::rows(rows.iter().map(|(name, _)| name.clone())), |plot| {
            for (row, (_, spans)) in rows.iter().enumerate() {
                let low = ground(row) + UNIT / 5;
                let high = ground(row) + UNIT * 4 / 5;
                let bar = |(from, until): &(u64, u64)| [(*from as i64, low), (*until as i64, high)];
                plot.draw_series(spans.iter().map(|span| Rectangle::new(bar(span), colour.filled())))?;
            }
            Ok(())
        })
    }

    /// Draws stacked areas above `ground`. `top(step, layer)` returns the cumulative height up to and including that
    /// layer.
    fn stack(&self, plot: &mut Plot, ground: i64, layers: &[Key], top: impl Fn(usize, usize) -> i64) -> Result<()> {
        let length = self.series.length as i64;
        // Draw the top layer first, so that each lower layer paints over its share.
        for (layer, (_, colour)) in layers.iter().enumerate().rev() {
            let tops: Vec<i64> = (0..self.series.steps.len()).map(|step| top(step, layer)).collect();
            let mut outline = vec![(0, ground)];
            let mut x = 0;
            for equal in tops.chunk_by(|one, other| one == other) {
                outline.push((x, ground + equal[0]));
                x += length * equal.len() as i64;
                outline.push((x, ground + equal[0]));
            }
            outline.push((x, ground));
            if layer == 0 || (0..tops.len()).any(|step| tops[step] > top(step, layer - 1)) {
                plot.draw_series([Polygon::new(outline, colour)])?;
            }
        }
        Ok(())
    }

    /// Draws the intervals during which each kind of fault was active.
    pub(super) fn faults(&self) -> Result<String> {
        let mut kinds: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for fault in self.faults {
            kinds.entry(fault.name.clone()).or_default().push((fault.begun, fault.ended));
        }
        self.bars("Faults", GREY, kinds.into_iter().collect())
    }

    /// Draws the number of responses per second, stacked by result.
    pub(super) fn rate(&self) -> Result<String> {
        let rate = |step: usize, upto: usize| {
            self.series.per_second(self.series.steps[step].ended[..=upto].iter().sum()) as i64
        };
        let most = (0..self.series.steps.len()).map(|step| rate(step, CALL_END_LEGEND.len() - 1)).fold(1, i64::max);
        let labels = RangedCoordi64::from(0..most).key_points(5).into_iter().map(|at| (at, count(at as u64))).collect();
        let scale = Scale { range: 0..most, pixels: 170, labels };
        self.chart("Answers per second", &CALL_END_LEGEND, scale, |plot| self.stack(plot, 0, &CALL_END_LEGEND, rate))
    }

    /// Draws the intervals during which no change was acknowledged.
    pub(super) fn gaps(&self) -> Result<String> {
        let long = gaps(self.stored)
            .into_iter()
            .filter(|gap| gap.length() >= MIN_DRAWN_GAP_NANOS)
            .map(|gap| (gap.from, gap.until));
        self.bars(
            "No change acknowledged",
            ORANGE,
            vec![(format!("{} or more", duration(MIN_DRAWN_GAP_NANOS)), long.collect())],
        )
    }

    /// Draws call latency as either quantile lines or a scatter plot. Overlapping points are merged.
    pub(super) fn latency(&self, quantiles: bool) -> Result<String> {
        let length = self.series.length;
        let mut dots = BTreeSet::new();
        for op in self.stored.ops.iter().filter(|op| !waits(op)) {
            let Some(ended) = self.stored.ended(op) else { continue };
            dots.insert((call_end(op) as usize, op.invoked_at / length, logarithm(ended - op.invoked_at) / 8 * 8));
        }

        let heights = || dots.iter().map(|(.., height)| *height);
        let low = heights().min().unwrap_or(6 * UNIT) / UNIT;
        let high = heights().max().map_or(low, |most| (most + 8) / UNIT) + 1;
        let labels = (low..=high).map(|power| (power * UNIT, duration(10_u64.pow(power as u32)))).collect();
        let scale = Scale { range: low * UNIT..high * UNIT, pixels: 200, labels };
        let middle = |step: u64| (step * length + length / 2) as i64;

        if !quantiles {
            let dot = |(end, step, height): &(usize, u64, i64)| {
                Circle::new((middle(*step), *height), 2, CALL_END_LEGEND[*end].1.filled())
            };
            return self.chart("Time to the answer", &CALL_END_LEGEND, scale, |plot| {
                Ok(plot.draw_series(dots.iter().map(dot)).map(drop)?)
            });
        }

        self.chart("Time to the answer", &QUANTILES, scale, |plot| {
            let times: [fn(&Step) -> Option<u64>; 2] = [|step| step.p50, |step| step.p99];
            for (time, (_, colour)) in times.iter().zip(QUANTILES) {
                let point = |(at, step)| Some((middle(at), logarithm(time(step)?)));
                let points: Vec<_> = (0..).zip(&self.series.steps).map(point).collect();
                let line = |points: &[Option<_>]| {
                    PathElement::new(points.iter().flatten().copied().collect::<Vec<_>>(), colour)
                };
                plot.draw_series(points.split(Option::is_none).filter(|points| !points.is_empty()).map(line))?;
            }
            Ok(())
        })
    }

    /// Draws the intervals during which each replica was the leader.
    pub(super) fn leaders(&self, leader_terms: &[LeaderTerm], replicas: u64) -> Result<String> {
        let led = |id| {
            leader_terms.iter().filter(move |reign| reign.leader == Some(id)).map(|reign| (reign.from, reign.until))
        };
        let last = leader_terms.iter().filter_map(|reign| reign.leader).fold(replicas, u64::max);
        self.bars("Leader", BLUE, (1..=last.min(64)).map(|id| (format!("replica {id}"), led(id).collect())).collect())
    }

    /// Draws each worker's states over time. If there are too many workers, draws those that were out of service the
    /// longest.
    pub(super) fn workers(&self, lives: &[Timeline]) -> Result<String> {
        let mut drawn: Vec<(usize, &Timeline)> = lives.iter().enumerate().collect();
        drawn.sort_by_key(|(_, life)| std::cmp::Reverse(life.away));
        drawn.truncate(MAX_DRAWN_WORKERS);
        drawn.sort_by_key(|(place, _)| *place);
        let legend: Vec<Key> = STATES.into_iter().map(state).zip(STATE_COLOURS).collect();
        self.chart("Workers", &legend, Scale::rows(drawn.iter().map(|(_, life)| life.worker.clone())), |plot| {
            drawn.iter().enumerate().try_for_each(|(row, (_, life))| {
                // Round to tenths of a step, so that adjacent steps are often equal and can be merged.
                let tenths = |step: usize, upto: usize| {
                    (life.steps[step][..=upto].iter().sum::<u64>() * 10).div_ceil(self.series.length)
                };
                self.stack(plot, ground(row), &legend, |step, upto| tenths(step, upto) as i64 * UNIT / 12)
            })
        })
    }
}
