//! Charts in SVG: grouped bars and lines, with linear or logarithmic axes. Pure.
//!
//! A chart contains its style, which is legible on light and dark backgrounds, and loads no other files.

use std::fmt::Write;

/// Size of a chart, and of the margins around its plot.
const WIDTH: f64 = 760.0;
const HEIGHT: f64 = 340.0;
const LEFT: f64 = 78.0;
const RIGHT: f64 = 14.0;
const TOP: f64 = 62.0;
const BOTTOM: f64 = 52.0;
/// Number of colours. If there are more series, the colours repeat.
const COLOURS: usize = 6;
/// Approximate maximum number of ticks on a linear axis.
const TICKS: f64 = 6.0;
/// Approximate width of a character.
const CHAR_WIDTH: f64 = 6.6;
/// Rotation of the group names in degrees, if they do not fit horizontally.
const LABEL_ROTATION: f64 = 50.0;

/// The style of all charts. The colours have enough contrast on white and on near-black.
const STYLE: &str = "<style>.plot{font:12px system-ui,sans-serif;max-width:100%;height:auto;color:#1d2126;background:#fff}\
.plot text{fill:currentColor}.plot .title{font-size:15px;font-weight:600}.plot .grid{stroke:currentColor;stroke-opacity:.18}\
.plot .axis{stroke:currentColor;stroke-opacity:.7}.plot .line{fill:none;stroke-width:2}\
.plot .f0{fill:#2f7ed8}.plot .f1{fill:#d9622b}.plot .f2{fill:#2e9e5b}.plot .f3{fill:#b0489c}.plot .f4{fill:#a98600}.plot .f5{fill:#6d7480}\
.plot .s0{stroke:#2f7ed8}.plot .s1{stroke:#d9622b}.plot .s2{stroke:#2e9e5b}.plot .s3{stroke:#b0489c}.plot .s4{stroke:#a98600}.plot .s5{stroke:#6d7480}\
@media (prefers-color-scheme:dark){.plot{color:#e6e8eb;background:#16191d}}</style>";

/// An axis of a chart.
#[derive(Clone, Debug, Default)]
pub struct Axis {
    /// Its name, with the unit.
    pub name: String,
    /// Whether it is logarithmic. Values that are not positive are then drawn at its start.
    pub log: bool,
    /// Positions and labels of the ticks. If empty, they are at round numbers.
    pub ticks: Vec<(f64, String)>,
}

impl Axis {
    /// Creates a linear axis.
    pub fn linear(name: &str) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    /// Creates a logarithmic axis.
    pub fn log(name: &str) -> Self {
        Self { name: name.into(), log: true, ..Self::default() }
    }
}

/// A line of a chart, or all bars of one colour.
#[derive(Clone, Debug)]
pub struct Series {
    /// Its name.
    pub name: String,
    /// Its points. For bars only the second number is used: the height of the bar in the group with the same index.
    pub points: Vec<(f64, f64)>,
}

/// Maps the values of an axis to positions in the chart.
struct Scale {
    log: bool,
    low: f64,
    high: f64,
    from: f64,
    to: f64,
    ticks: Vec<(f64, String)>,
}

impl Scale {
    fn new(axis: &Axis, values: impl Iterator<Item = f64>, (from, to): (f64, f64)) -> Self {
        let values: Vec<f64> = values.filter(|value| value.is_finite() && (!axis.log || *value > 0.0)).collect();
        let least = values.iter().copied().fold(f64::INFINITY, f64::min);
        let most = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        let (low, high) = match (values.is_empty(), axis.log) {
            (true, false) => (0.0, 1.0),
            (true, true) => (1.0, 10.0),
            (false, false) => (least.min(0.0), if most > least.min(0.0) { most } else { least.min(0.0) + 1.0 }),
            (false, true) => {
                let (low, high) = (10_f64.powf(least.log10().floor()), 10_f64.powf(most.log10().ceil()));
                (low, if high > low { high } else { low * 10.0 })
            }
        };
        let (high, ticks) = match (axis.ticks.is_empty(), axis.log) {
            (false, _) => (high, axis.ticks.clone()),
            (true, true) => (high, decades(low, high)),
            (true, false) => {
                let step = round_step((high - low) / TICKS);
                let count = ((high - low) / step).ceil().max(1.0);
                let ticks = (0..=count as u32).map(|n| low + f64::from(n) * step).map(|at| (at, short(at))).collect();
                (low + count * step, ticks)
            }
        };
        Self { log: axis.log, low, high, from, to, ticks }
    }

    fn at(&self, value: f64) -> f64 {
        let part = if self.log {
            (value.max(self.low) / self.low).log10() / (self.high / self.low).log10()
        } else {
            (value - self.low) / (self.high - self.low)
        };
        self.from + part.clamp(0.0, 1.0) * (self.to - self.from)
    }
}

/// Returns the powers of ten from `low` to `high`. If there are at most three, also returns their multiples by 2 and 5.
fn decades(low: f64, high: f64) -> Vec<(f64, String)> {
    let (first, last) = (low.log10().round() as i32, high.log10().round() as i32);
    let factors: &[f64] = if last - first <= 2 { &[1.0, 2.0, 5.0] } else { &[1.0] };
    let all = (first..=last).flat_map(|power| factors.iter().map(move |factor| factor * 10_f64.powi(power)));
    all.filter(|at| *at <= high * 1.000_001).map(|at| (at, short(at))).collect()
}

/// Rounds up to 1, 2 or 5 times a power of ten.
fn round_step(step: f64) -> f64 {
    let power = 10_f64.powf(step.log10().floor());
    let factor = [1.0, 2.0, 5.0].into_iter().find(|factor| factor * power >= step * 0.999_999);
    factor.unwrap_or(10.0) * power
}

/// Formats a number with few characters.
pub fn short(number: f64) -> String {
    let (scaled, unit) = match number.abs() {
        size if size >= 1e9 => (number / 1e9, "G"),
        size if size >= 1e6 => (number / 1e6, "M"),
        size if size >= 1e4 => (number / 1e3, "k"),
        _ => (number, ""),
    };
    let digits = match scaled.abs() {
        size if size >= 100.0 || scaled == scaled.round() => 0,
        size if size >= 10.0 => 1,
        size if size >= 1.0 => 2,
        _ => 3,
    };
    let text = format!("{scaled:.digits$}");
    let text = if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
    format!("{text}{unit}")
}

/// Escapes text for SVG and HTML.
pub fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// Draws a bar chart with one group for each name in `groups`, and one bar in it for each series.
pub fn bars(title: &str, y: &Axis, groups: &[String], series: &[Series]) -> String {
    let heights = series.iter().flat_map(|one| one.points.iter().map(|(_, height)| *height));
    let scale = Scale::new(y, heights, (HEIGHT - BOTTOM, TOP));
    let group_width = (WIDTH - LEFT - RIGHT) / groups.len().max(1) as f64;
    let longest = CHAR_WIDTH * groups.iter().map(|group| group.chars().count()).max().unwrap_or(0) as f64;
    let is_rotated = longest > group_width;
    let mut svg = start_svg(
        title,
        &scale,
        &y.name,
        series,
        if is_rotated { longest * LABEL_ROTATION.to_radians().sin() } else { 0.0 },
    );
    let width = group_width * 0.8 / series.len().max(1) as f64;
    for (at, group) in groups.iter().enumerate() {
        let left = LEFT + group_width * at as f64;
        let (middle, label_y) = (left + group_width / 2.0, HEIGHT - BOTTOM + 18.0);
        if is_rotated {
            let transform = format!("translate({:.1} {:.1}) rotate(-{LABEL_ROTATION})", middle + 4.0, label_y - 2.0);
            let _ = write!(svg, r#"<text transform="{transform}" text-anchor="end">{}</text>"#, escaped(group));
        } else {
            draw_text(&mut svg, middle, label_y, "middle", group);
        }
        for (number, one) in series.iter().enumerate() {
            let Some((_, height)) = one.points.get(at).filter(|(_, height)| height.is_finite()) else { continue };
            let (x, top) = (left + group_width * 0.1 + width * number as f64, scale.at(*height));
            let bar_height = (HEIGHT - BOTTOM - top).max(0.0);
            let colour = number % COLOURS;
            let _ = write!(
                svg,
                r#"<rect class="bar f{colour}" x="{x:.1}" y="{top:.1}" width="{:.1}" height="{bar_height:.1}"><title>{}: {} {}</title></rect>"#,
                (width - 1.0).max(0.5),
                escaped(&one.name),
                short(*height),
                escaped(&y.name),
            );
            if width >= 26.0 {
                draw_text(&mut svg, x + width / 2.0, top - 3.0, "middle", &short(*height));
            }
        }
    }
    finish_svg(svg)
}

/// Draws a line chart.
pub fn lines(title: &str, x: &Axis, y: &Axis, series: &[Series]) -> String {
    let points = || series.iter().flat_map(|one| &one.points);
    let x_scale = Scale::new(x, points().map(|point| point.0), (LEFT, WIDTH - RIGHT));
    let y_scale = Scale::new(y, points().map(|point| point.1), (HEIGHT - BOTTOM, TOP));
    let mut svg = start_svg(title, &y_scale, &y.name, series, 0.0);
    for (value, label) in &x_scale.ticks {
        let at = x_scale.at(*value);
        let _ = write!(svg, r#"<line class="grid" x1="{at:.1}" y1="{TOP}" x2="{at:.1}" y2="{}"/>"#, HEIGHT - BOTTOM);
        draw_text(&mut svg, at, HEIGHT - BOTTOM + 18.0, "middle", label);
    }
    draw_text(&mut svg, (LEFT + WIDTH - RIGHT) / 2.0, HEIGHT - 12.0, "middle", &x.name);
    for (number, one) in series.iter().enumerate() {
        let coordinates = one.points.iter().filter(|(x, y)| x.is_finite() && y.is_finite());
        let coordinates: Vec<String> =
            coordinates.map(|(x, y)| format!("{:.1},{:.1}", x_scale.at(*x), y_scale.at(*y))).collect();
        let (colour, coordinates) = (number % COLOURS, coordinates.join(" "));
        let _ = write!(svg, r#"<polyline class="line s{colour}" points="{coordinates}"/>"#);
    }
    finish_svg(svg)
}

/// Draws the title, the legend and the vertical axis of a chart, with `extra_height` more space at the bottom.
fn start_svg(title: &str, y: &Scale, y_name: &str, series: &[Series], extra_height: f64) -> String {
    let escaped_title = escaped(title);
    let height = HEIGHT + extra_height.ceil();
    let mut svg = format!(
        r#"<svg class="plot" xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" role="img" aria-label="{escaped_title}">{STYLE}"#
    );
    let _ = write!(svg, r#"<text class="title" x="10" y="20">{escaped_title}</text>"#);
    let mut x = LEFT;
    for (number, one) in series.iter().enumerate() {
        let colour = number % COLOURS;
        let _ = write!(svg, r#"<rect class="key f{colour}" x="{x:.1}" y="33" width="10" height="10"/>"#);
        draw_text(&mut svg, x + 14.0, 42.0, "start", &one.name);
        x += 30.0 + CHAR_WIDTH * one.name.chars().count() as f64;
    }
    for (value, label) in &y.ticks {
        let at = y.at(*value);
        let _ = write!(svg, r#"<line class="grid" x1="{LEFT}" y1="{at:.1}" x2="{}" y2="{at:.1}"/>"#, WIDTH - RIGHT);
        draw_text(&mut svg, LEFT - 6.0, at + 4.0, "end", label);
    }
    let (middle, bottom) = ((TOP + HEIGHT - BOTTOM) / 2.0, HEIGHT - BOTTOM);
    let _ = write!(
        svg,
        r#"<text class="unit" transform="translate(16 {middle:.1}) rotate(-90)" text-anchor="middle">{}</text><path class="axis" fill="none" d="M{LEFT} {TOP}V{bottom}H{}"/>"#,
        escaped(y_name),
        WIDTH - RIGHT
    );
    svg
}

fn draw_text(svg: &mut String, x: f64, y: f64, anchor: &str, text: &str) {
    let _ = write!(svg, r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}">{}</text>"#, escaped(text));
}

fn finish_svg(mut svg: String) -> String {
    svg.push_str("</svg>");
    svg
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(name: &str, heights: &[f64]) -> Series {
        Series { name: name.into(), points: (0..).map(f64::from).zip(heights.iter().copied()).collect() }
    }

    fn numbers(svg: &str, class: &str, attribute: &str) -> Vec<f64> {
        let opening = format!("class=\"{class}");
        let parts = svg.split(&opening).skip(1);
        let read = |part: &str| part.split(&format!("{attribute}=\"")).nth(1)?.split('"').next()?.parse().ok();
        parts.filter_map(read).collect()
    }

    #[test]
    fn bar_heights_are_proportional_to_values() {
        let groups = ["put".to_owned(), "get".to_owned()];
        let svg =
            bars("Rate", &Axis::linear("operations/s"), &groups, &[series("a", &[10.0, 20.0]), series("b", &[40.0])]);
        let tall = numbers(&svg, "bar ", "height");
        assert_eq!(tall.len(), 3, "a missing value has no bar: {svg}");
        assert!((tall[1] / tall[0] - 4.0).abs() < 0.01 && (tall[2] / tall[0] - 2.0).abs() < 0.01, "{tall:?}");
        for labels in ["Rate", "operations/s", ">put<", ">get<", ">a<", ">b<", ">40<", "prefers-color-scheme:dark"] {
            assert!(svg.contains(labels), "{labels} is missing");
        }
    }

    #[test]
    fn long_group_names_are_rotated_and_enlarge_chart() {
        let chart = |count: usize| {
            let groups: Vec<String> = (0..count).map(|number| format!("put through the balancer {number}")).collect();
            let svg = bars("Rate", &Axis::log("operations/s"), &groups, &[series("a", &vec![5.0; count])]);
            let tall: f64 = svg.split("\" height=\"").nth(1).unwrap().split('"').next().unwrap().parse().unwrap();
            (tall, svg.matches("rotate(-50)").count())
        };
        assert_eq!(chart(2), (HEIGHT, 0));
        let (tall, leaning) = chart(20);
        assert!(leaning == 20 && tall > HEIGHT + 26.0 * CHAR_WIDTH * 0.7, "{tall}");
    }

    #[test]
    fn logarithmic_axis_spaces_equal_ratios_equally() {
        let scale = Scale::new(&Axis::log("us"), [3.0, 30_000.0].into_iter(), (0.0, 100.0));
        assert_eq!((scale.low, scale.high), (1.0, 100_000.0));
        assert!((scale.at(10.0) - 20.0).abs() < 1e-9 && (scale.at(1_000.0) - 60.0).abs() < 1e-9);
        assert_eq!(scale.at(0.0), 0.0, "values that are not positive are drawn at the start");
        let labels: Vec<&str> = scale.ticks.iter().map(|(_, labels)| &labels[..]).collect();
        assert_eq!(labels, ["1", "10", "100", "1000", "10k", "100k"]);
    }

    #[test]
    fn ticks_are_round_and_cover_all_values() {
        for most in [0.003, 1.0, 7.0, 99.0, 12_345.0, 8e9] {
            let scale = Scale::new(&Axis::linear("n"), [most].into_iter(), (0.0, 1.0));
            assert!(scale.high >= most && scale.high <= most * 2.0, "{most}: {}", scale.high);
            assert!((3..=8).contains(&scale.ticks.len()), "{most}: {:?}", scale.ticks);
        }
        assert_eq!(
            [short(0.5), short(1_500.0), short(25_000.0), short(2.5e6), short(0.0)],
            ["0.5", "1500", "25k", "2.5M", "0"]
        );
    }

    #[test]
    fn lines_stay_inside_plot_and_text_is_escaped() {
        let svg =
            lines("a<b & \"c\"", &Axis::linear("s"), &Axis::log("us"), &[series("<script>", &[0.0, 5.0, 9_000.0])]);
        assert!(svg.contains("a&lt;b &amp; &quot;c&quot;") && !svg.contains("<script>"), "{svg}");
        let points = svg.split("points=\"").nth(1).unwrap().split('"').next().unwrap();
        for point in points.split(' ') {
            let (x, y) = point.split_once(',').unwrap();
            let (x, y): (f64, f64) = (x.parse().unwrap(), y.parse().unwrap());
            assert!((LEFT..=WIDTH - RIGHT).contains(&x) && (TOP..=HEIGHT - BOTTOM).contains(&y), "{point}");
        }
        assert_eq!(points.split(' ').count(), 3);
    }

    #[test]
    fn charts_without_data_are_valid() {
        for svg in [
            bars("t", &Axis::log("u"), &[], &[]),
            lines("t", &Axis::log("u"), &Axis::linear("v"), &[series("none", &[f64::NAN])]),
        ] {
            assert!(svg.starts_with("<svg") && svg.ends_with("</svg>") && !svg.contains("NaN"), "{svg}");
        }
    }
}
