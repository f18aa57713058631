//! Draws a profile as a flame graph: an SVG without scripts, with callers above the functions that they call.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::cpu_profile::CpuProfile;

/// Pixels, as all lengths here.
const WIDTH: f64 = 1400.0;
const MARGIN: f64 = 10.0;
const HEADING_HEIGHT: usize = 34;
const ROW_HEIGHT: usize = 17;
const CHAR_WIDTH: f64 = 6.7;
/// Narrower boxes are left out. With `NAME_CHARS_MAX`, this bounds the size of the picture.
const BOX_WIDTH_MIN: f64 = 1.0;
const NAME_CHARS_MAX: usize = 240;

#[derive(Default)]
struct CallTree<'a> {
    samples: u64,
    callees: BTreeMap<&'a str, CallTree<'a>>,
}

pub fn render(profile: &CpuProfile) -> Vec<u8> {
    let mut root = CallTree::default();
    for stack in &profile.stacks {
        root.samples += stack.samples;
        let functions = stack.addresses.iter().rev().map(|address| profile.name_at(*address));
        let mut tree = &mut root;
        for name in std::iter::once(stack.thread.as_str()).chain(functions) {
            tree = tree.callees.entry(name).or_default();
            tree.samples += stack.samples;
        }
    }
    let mut canvas = Canvas { boxes: String::new(), samples: root.samples.max(1) as f64, rows: 0 };
    canvas.draw("all threads", &root, MARGIN, 0);
    let (boxes, height) = (canvas.boxes, HEADING_HEIGHT + (canvas.rows + 1) * ROW_HEIGHT);
    let (samples, seconds) = (root.samples, profile.duration.as_secs_f64());
    let cpu = profile.period.as_secs_f64() * samples as f64;
    let hint =
        if samples == 0 { "The node was idle." } else { "Point at a box for its full name." };
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" font-family="monospace" font-size="11">
<rect width="100%" height="100%" fill="white"/>
<text x="{MARGIN}" y="22" font-size="14">raftcache: {cpu:.2} s of CPU in {seconds:.1} s, {samples} samples. {hint}</text>
{boxes}</svg>
"#
    )
    .into_bytes()
}

struct Canvas {
    boxes: String,
    samples: f64,
    rows: usize,
}

impl Canvas {
    /// Draws a function and its callees, and returns its width. The sampler bounds the depth.
    fn draw(&mut self, name: &str, tree: &CallTree<'_>, x: f64, row: usize) -> f64 {
        let (samples, share) = (tree.samples, tree.samples as f64 / self.samples);
        let width = share * (WIDTH - 2.0 * MARGIN);
        if width < BOX_WIDTH_MIN {
            return width;
        }
        self.rows = self.rows.max(row + 1);
        let y = HEADING_HEIGHT + row * ROW_HEIGHT;
        // Our own code is orange, libraries are blue.
        let hue = if name.contains("raftcache") { 15 } else { 190 } + xxh3_64(name.as_bytes()) % 30;
        let (title, percent) = (label(name, NAME_CHARS_MAX), share * 100.0);
        let text = label(name, ((width - 6.0) / CHAR_WIDTH) as usize);
        let (text_x, text_y) = (x + 3.0, y + 12);
        self.boxes += &format!(
            r#"<g><title>{title} ({samples} samples, {percent:.1} %)</title><rect x="{x:.1}" y="{y}" width="{width:.1}" height="{ROW_HEIGHT}" fill="hsl({hue},80%,76%)" stroke="white" stroke-width=".5"/><text x="{text_x:.1}" y="{text_y}">{text}</text></g>
"#
        );
        tree.callees.iter().fold(x, |x, (name, callee)| x + self.draw(name, callee, x, row + 1));
        width
    }
}

/// A name as XML text. A long one keeps its end, which tells functions apart.
fn label(name: &str, chars_max: usize) -> String {
    let name = name.replace("::{{closure}}", "::{}").replace(char::is_control, "?");
    let name = match name.chars().count() {
        chars if chars <= chars_max => name,
        _ if chars_max < 4 => String::new(),
        chars => std::iter::once('…').chain(name.chars().skip(chars + 1 - chars_max)).collect(),
    };
    name.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::cpu_profile::SampledStack;

    #[test]
    fn callees_share_the_width_of_their_caller_and_names_stay_text() {
        let stack = |leaf, samples| SampledStack {
            thread: "worker".to_owned(),
            addresses: vec![leaf, 1],
            samples,
        };
        let functions = [(1, "main"), (2, "<&T>::f"), (3, "g")].map(|(at, it)| (at, it.to_owned()));
        let (stacks, functions) = (vec![stack(2, 3), stack(3, 1)], functions.into());
        let svg = |profile| String::from_utf8(render(&profile)).unwrap();
        let drawn = svg(CpuProfile { stacks, functions, ..CpuProfile::default() });
        for part in [
            r#"main (4 samples, 100.0 %)</title><rect x="10.0" y="68" width="1380.0""#,
            r#"&lt;&amp;T&gt;::f (3 samples, 75.0 %)</title><rect x="10.0" y="85" width="1035.0""#,
            r#"g (1 samples, 25.0 %)</title><rect x="1045.0" y="85" width="345.0""#,
        ] {
            assert!(drawn.contains(part), "{part} in {drawn}");
        }
        assert!(svg(CpuProfile::default()).contains("idle"));
    }
}
