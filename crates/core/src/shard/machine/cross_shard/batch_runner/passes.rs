//! Runs a batch once, or in passes until one has needed no guess (docs/adr/0019-cross-shard.md).

use super::{CrossBatch, CrossRun};
use crate::shard::machine::cross_shard::overlay_links::{HeldShards, OverlayLinks};
use crate::shard::machine::cross_shard::speculation::Speculation;
use crate::types::script::Interpreter;

impl CrossBatch {
    /// Runs requests until a shard's entry is full, or for `SCRIPT_BUSY_MS`. The run replaces an `earlier` one under the
    /// same holds. A script that was killed there, or ran out of time, stays stopped.
    pub fn run(
        &self,
        earlier: Option<&CrossRun>,
        env: &dyn HeldShards,
        interpreter: &mut dyn Interpreter,
    ) -> CrossRun {
        let number = earlier.map_or(0, |earlier| earlier.number + 1);
        let mut scripts = self.requests.iter().flat_map(|one| one.write.command.scripts());
        let mut next = Speculation::new(env, number, scripts.any(|script| script.is_function));
        loop {
            let may_be_discarded = next.as_ref().is_some_and(|own| !own.is_serial);
            if may_be_discarded {
                interpreter.begin_pass();
            }
            let mut links = OverlayLinks::new(env, number, self.closed_us, next);
            let run = self.run_pass(&mut links, earlier, interpreter);
            let Some(mut speculation) = links.speculation else {
                return CrossRun { number, ..run };
            };
            let counts = speculation.end().is_ok();
            if may_be_discarded {
                interpreter.end_pass(counts);
            }
            if counts {
                let number = speculation.last_run();
                speculation.finish();
                return CrossRun { number, ..run };
            }
            assert!(may_be_discarded, "a serial run guesses nothing");
            speculation.next_pass();
            next = Some(speculation);
        }
    }
}
