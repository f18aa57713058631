//! The calls that wait for one peer, found by their frame's id without hashing.
//!
//! The low half of an id is a slot's index. The high half counts that slot's uses, so that a late answer never reaches
//! the slot's next call. A ring would grow without bound behind one call that waits for long.

const NEXT_USE: u64 = 1 << 32;

/// Has as many slots as calls have waited at once.
#[derive(Debug)]
pub(super) struct CallSlots<T> {
    /// Each slot's latest id, and its call.
    slots: Vec<(u64, Option<T>)>,
    /// Invariant: the indexes of the slots without a call.
    free: Vec<usize>,
}

fn index_of(id: u64) -> usize {
    (id % NEXT_USE) as usize
}

impl<T> CallSlots<T> {
    pub(super) fn new() -> Self {
        CallSlots { slots: Vec::new(), free: Vec::new() }
    }

    /// Returns the call's id.
    pub(super) fn insert(&mut self, call: T) -> u64 {
        let index = self.free.pop().unwrap_or(self.slots.len());
        if index == self.slots.len() {
            self.slots.push((index as u64, None));
        }
        let id = self.slots[index].0.wrapping_add(NEXT_USE);
        self.slots[index] = (id, Some(call));
        id
    }

    fn slot(&mut self, id: u64) -> Option<&mut Option<T>> {
        let (latest, call) = self.slots.get_mut(index_of(id))?;
        (*latest == id).then_some(call)
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        self.slot(id)?.as_mut()
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<T> {
        let call = self.slot(id)?.take()?;
        self.free.push(index_of(id));
        Some(call)
    }

    pub(super) fn remove_if(&mut self, is_over: impl Fn(&T) -> bool) -> Vec<T> {
        let mut removed = Vec::new();
        for (index, (_, slot)) in self.slots.iter_mut().enumerate() {
            if let Some(call) = slot.take_if(|call| is_over(call)) {
                removed.push(call);
                self.free.push(index);
            }
        }
        removed
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.slots.iter().filter_map(|(_, call)| call.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_reused_and_ids_are_not() {
        let mut calls = CallSlots::new();
        let (long, mut last) = (calls.insert(0), calls.insert(1));
        for call in 2..100 {
            assert_eq!(calls.remove_if(|call| *call > 0), [call - 1]);
            let next = calls.insert(call);
            assert_eq!(calls.remove(last), None, "a late answer");
            last = next;
        }
        assert_eq!(calls.slots.len(), 2);
        assert_eq!([long, long, u64::MAX].map(|id| calls.remove(id)), [Some(0), None, None]);
    }
}
