//! Progress of a long command: a bar on a terminal, otherwise a line for each change.

use std::io::{self, IsTerminal as _, Write};

use indicatif::{ProgressBar, ProgressStyle};

pub enum Progress<'a> {
    /// On standard error.
    Bar(ProgressBar),
    Lines {
        out: Box<dyn Write + 'a>,
        /// The last line written, which is not repeated.
        last_line: String,
    },
}

impl Progress<'_> {
    /// A bar if standard error is a terminal, else lines.
    pub fn on_stderr() -> Self {
        if !io::stderr().is_terminal() {
            return Progress::Lines { out: Box::new(io::stderr()), last_line: String::new() };
        }
        let style = ProgressStyle::with_template("{bar:32} {msg}").expect("the template is right");
        Progress::Bar(ProgressBar::new(0).with_style(style))
    }

    /// Reports that `left` steps remain, with `text` as the message.
    ///
    /// # Errors
    /// If writing to `out` fails.
    pub fn show(&mut self, left: usize, text: String) -> io::Result<()> {
        match self {
            Progress::Bar(bar) => {
                let left = left as u64;
                let all = bar.length().unwrap_or(0).max(left);
                bar.set_length(all);
                bar.set_position(all - left);
                bar.set_message(text);
            }
            Progress::Lines { out, last_line } if *last_line != text => {
                // Hides `BrokenPipe`, which would end the unfinished command with exit code 0.
                writeln!(out, "{text}").map_err(io::Error::other)?;
                *last_line = text;
            }
            Progress::Lines { .. } => {}
        }
        Ok(())
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        if let Progress::Bar(bar) = self {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_written_when_it_says_something_new() {
        let mut out = Vec::new();
        let mut progress = Progress::Lines { out: Box::new(&mut out), last_line: String::new() };
        for left in [3, 3, 2, 2] {
            progress.show(left, format!("{left} left")).unwrap();
        }
        drop(progress);
        assert_eq!(out, b"3 left\n2 left\n");
    }

    #[test]
    fn a_closed_pipe_is_not_taken_for_the_end_of_the_answer() {
        struct Closed;
        impl Write for Closed {
            fn write(&mut self, _: &[u8]) -> io::Result<usize> {
                Err(io::ErrorKind::BrokenPipe.into())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let mut closed = Closed;
        let mut progress = Progress::Lines { out: Box::new(&mut closed), last_line: String::new() };
        let error = progress.show(1, "1 left".to_owned()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Other);
    }
}
