//! The checkers against stored histories and against a second checker.

mod second_opinion;
mod verdicts;
