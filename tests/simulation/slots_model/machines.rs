//! The product's own state machines within a state of the model. Few of their states are ever reached, and each is
//! large: so each is kept once, the model names it by a number, and a step from it is done once.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

/// A state machine that decides by itself.
pub trait Machine: Clone {
    /// What can be asked of it.
    type Step: Clone + Eq + Hash;
    /// All that later answers depend on.
    type View: Eq + Hash;

    /// Two machines that look alike are one to the model.
    fn view(&self) -> Self::View;

    /// Does a step; false if it was refused, and then nothing has changed.
    fn apply(&mut self, step: &Self::Step) -> bool;
}

/// Names a machine as it was at some time.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, PartialOrd, Ord)]
pub struct Number(u32);

/// All machines of one kind that were reached.
pub struct Machines<M: Machine>(Mutex<Reached<M>>);

struct Reached<M: Machine> {
    all: Vec<Arc<M>>,
    numbers: HashMap<M::View, Number>,
    steps: HashMap<(Number, M::Step), (Number, bool)>,
}

impl<M: Machine> Default for Machines<M> {
    fn default() -> Self {
        let (all, numbers, steps) = (Vec::new(), HashMap::new(), HashMap::new());
        Machines(Mutex::new(Reached { all, numbers, steps }))
    }
}

impl<M: Machine> Reached<M> {
    fn number(&mut self, machine: M) -> Number {
        let next = Number(self.all.len() as u32);
        let number = *self.numbers.entry(machine.view()).or_insert(next);
        if number == next {
            self.all.push(Arc::new(machine));
        }
        number
    }
}

impl<M: Machine> Machines<M> {
    /// The number of a machine.
    pub fn number(&self, machine: M) -> Number {
        self.0.lock().number(machine)
    }

    /// The machine of this number.
    pub fn get(&self, number: Number) -> Arc<M> {
        Arc::clone(&self.0.lock().all[number.0 as usize])
    }

    /// What a machine is after a step, and whether it was done.
    pub fn after(&self, from: Number, step: M::Step) -> (Number, bool) {
        let mut reached = self.0.lock();
        let key = (from, step);
        if let Some(known) = reached.steps.get(&key) {
            return *known;
        }
        let mut machine = M::clone(&reached.all[from.0 as usize]);
        let done = machine.apply(&key.1);
        let to = reached.number(machine);
        reached.steps.insert(key, (to, done));
        (to, done)
    }
}
