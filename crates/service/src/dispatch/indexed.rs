//! Splits the steps of a request into parts, and puts their results back in order.

/// Some steps of a request, or their results.
#[derive(Debug)]
pub(crate) struct Indexed<T> {
    /// The position of each item in the request.
    pub(crate) indices: Vec<usize>,
    pub(crate) items: Vec<T>,
}

impl<T> Indexed<T> {
    pub(crate) fn whole(items: Vec<T>) -> Self {
        Indexed { indices: (0..items.len()).collect(), items }
    }

    pub(crate) fn with_capacity(count: usize) -> Self {
        Indexed { indices: Vec::with_capacity(count), items: Vec::with_capacity(count) }
    }

    #[inline]
    pub(crate) fn push(&mut self, index: usize, item: T) {
        self.indices.push(index);
        self.items.push(item);
    }

    /// Adds one of `items` for each index.
    pub(crate) fn extend(&mut self, indices: &[usize], items: impl Iterator<Item = T>) {
        self.indices.extend(indices);
        self.items.extend(items.take(indices.len()));
    }

    pub(crate) fn split_off(&mut self, at: usize) -> Self {
        Indexed { indices: self.indices.split_off(at), items: self.items.split_off(at) }
    }

    /// One part for each owner, in ascending order of owners. Items without one are dropped.
    pub(crate) fn split<K: Copy + Ord>(self, owners: &[Option<K>]) -> Vec<(K, Self)> {
        if let [Some(first), others @ ..] = owners
            && others.iter().all(|owner| *owner == Some(*first))
        {
            return vec![(*first, self)];
        }
        let mut parts: Vec<(K, Self)> = Vec::with_capacity(8);
        for ((index, item), owner) in self.indices.into_iter().zip(self.items).zip(owners) {
            let Some(key) = owner else { continue };
            let at = parts.binary_search_by_key(key, |(key, _)| *key).unwrap_or_else(|at| {
                let count = owners.iter().filter(|other| *other == owner).count();
                parts.insert(at, (*key, Indexed::with_capacity(count)));
                at
            });
            parts[at].1.push(index, item);
        }
        parts
    }

    fn into_ordered(self) -> Vec<T> {
        assert_eq!(self.indices.len(), self.items.len(), "each step has one result");
        if self.indices.is_sorted() {
            return self.items;
        }
        let mut pairs = Vec::from_iter(self.indices.into_iter().zip(self.items));
        pairs.sort_unstable_by_key(|(index, _)| *index);
        pairs.into_iter().map(|(_, item)| item).collect()
    }

    /// The items of all parts by index.
    ///
    /// # Panics
    /// Unless each index from 0 on is in exactly one part.
    pub(crate) fn merge(mut parts: Vec<Self>) -> Vec<T> {
        if parts.len() == 1 {
            return parts.remove(0).into_ordered();
        }
        let mut sources = vec![usize::MAX; parts.iter().map(|part| part.indices.len()).sum()];
        for (source, part) in parts.iter().enumerate() {
            part.indices.iter().for_each(|index| sources[*index] = source);
        }
        let mut parts =
            Vec::from_iter(parts.into_iter().map(|part| part.into_ordered().into_iter()));
        sources.iter().map(|at| parts[*at].next().expect("a part has an item a place")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_keep_their_order_and_merge_in_any() {
        for mut digits in 0..3_usize.pow(5) {
            let owners = [(); 5].map(|()| {
                let owner = digits % 3;
                digits /= 3;
                Some(owner)
            });
            let parts = Indexed::whole(vec![0, 1, 2, 3, 4]).split(&owners);
            assert!(parts.is_sorted_by(|a, b| a.0 < b.0));
            let rotated = parts.into_iter().map(|(owner, mut part)| {
                assert_eq!(
                    part.items,
                    Vec::from_iter((0..5).filter(|at| owners[*at] == Some(owner)))
                );
                let mut second = part.split_off(1);
                second.extend(&part.indices, part.items.into_iter());
                second
            });
            assert_eq!(Indexed::merge(rotated.collect()), [0, 1, 2, 3, 4]);
        }
    }
}
