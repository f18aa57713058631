//! What keeps the promises while slots move. Without any one of them the model must fail.

use crate::slots_model::ONE_SLOT;
use crate::slots_model::model::{Bounds, Write};
use crate::slots_model::properties::{FLUSH, FREE, ONCE, ONE_OWNER, READS, SERVED, VERSIONS};

/// A safeguard that a test takes out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Safeguard {
    /// A slot remembers the last migration that touched it: an older one cannot begin there.
    Marks,
    /// A new generation of a group ends the migrations that were not decided.
    AbortByGeneration,
    /// The controller decides, and not the log of the target.
    ControllerDecides,
    /// The target counts its versions on from those of the source.
    VersionsOfBoth,
    /// Remembered replies go along.
    Replies,
    /// So does what is known of forgotten ones.
    ForgottenReplies,
    /// Deadlines travel as the time that is left.
    TimeLeft,
    /// `Drop` is about one migration.
    DropOfItsMigration,
    /// A flush is answered for no slot that was not flushed.
    WholeFlush,
    /// What has changed is a set of positions, and another leader begins anew.
    Positions,
    /// A generation takes part in no migration that was begun before it.
    MigrationsAfter,
    /// Of `GAPS`: a controller that begins anew knows each migration that was begun.
    TableKnows,
    /// Of `GAPS`: nothing that the controller before decided is on its way when another one begins anew.
    DecisionsArrive,
    /// Of `GAPS`: no group loses everything while the controller does not know what the one before decided about it.
    DoubtEnds,
}

/// What happens without a safeguard.
pub struct Without {
    pub safeguard: Safeguard,
    /// The property that does not hold.
    pub violates: &'static str,
    pub bounds: Bounds,
}

const fn without(safeguard: Safeguard, violates: &'static str, bounds: Bounds) -> Without {
    Without { safeguard, violates, bounds }
}

const TWO_SLOTS: Bounds =
    Bounds { slots: 0b11, writes: &[Write::Put(0), Write::Put(1)], ..ONE_SLOT };
const NEW_TARGET: Bounds = Bounds { generations: [0, 1], ..ONE_SLOT };
const NEW_SOURCE: Bounds = Bounds { generations: [1, 0], ..ONE_SLOT };
const NEW_CONTROLLER: Bounds = Bounds { recoveries: 1, ..ONE_SLOT };

pub const SAFEGUARDS: [Without; 11] = [
    without(Safeguard::Marks, SERVED, ONE_SLOT),
    without(Safeguard::AbortByGeneration, ONE_OWNER, NEW_SOURCE),
    without(Safeguard::ControllerDecides, READS, NEW_TARGET),
    without(Safeguard::VersionsOfBoth, VERSIONS, ONE_SLOT),
    without(Safeguard::Replies, ONCE, ONE_SLOT),
    without(Safeguard::ForgottenReplies, ONCE, Bounds { forgets: 1, ..ONE_SLOT }),
    without(
        Safeguard::TimeLeft,
        READS,
        Bounds { time: 1, writes: &[Write::PutFor(0, 1)], ..ONE_SLOT },
    ),
    without(Safeguard::DropOfItsMigration, SERVED, TWO_SLOTS),
    without(Safeguard::WholeFlush, FLUSH, Bounds { flush: true, ..TWO_SLOTS }),
    without(Safeguard::Positions, READS, Bounds { parts: true, ..ONE_SLOT }),
    without(Safeguard::MigrationsAfter, FREE, NEW_TARGET),
];

/// What the model takes for granted, and nothing in the product enforces. It matters if a group or the controller loses
/// everything at a bad moment. Whoever closes a gap takes its rule out of the model.
pub const GAPS: [Without; 3] = [
    without(Safeguard::TableKnows, SERVED, NEW_CONTROLLER),
    without(Safeguard::DecisionsArrive, ONE_OWNER, NEW_CONTROLLER),
    without(Safeguard::DoubtEnds, ONE_OWNER, Bounds { recoveries: 1, ..NEW_SOURCE }),
];
