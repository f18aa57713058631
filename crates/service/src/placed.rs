//! Splits the steps of a request into parts, and puts their results back in order.

/// Some steps of a request, or their results.
#[derive(Debug)]
pub(crate) struct Placed<T> {
    /// The position of each item in the request.
    pub(crate) places: Vec<usize>,
    pub(crate) items: Vec<T>,
}

impl<T> Placed<T> {
    pub(crate) fn whole(items: Vec<T>) -> Self {
        Placed { places: (0..items.len()).collect(), items }
    }

    pub(crate) fn with_capacity(count: usize) -> Self {
        Placed { places: Vec::with_capacity(count), items: Vec::with_capacity(count) }
    }

    #[inline]
    pub(crate) fn push(&mut self, place: usize, item: T) {
        self.places.push(place);
        self.items.push(item);
    }

    /// Adds one of `items` for each place.
    pub(crate) fn extend(&mut self, places: &[usize], items: impl Iterator<Item = T>) {
        self.places.extend(places);
        self.items.extend(items.take(places.len()));
    }

    pub(crate) fn split_off(&mut self, at: usize) -> Self {
        Placed { places: self.places.split_off(at), items: self.items.split_off(at) }
    }

    /// One part for each owner, in ascending order of owners. Items without one are dropped.
    pub(crate) fn split<K: Copy + Ord>(self, owners: &[Option<K>]) -> Vec<(K, Self)> {
        if let [Some(first), others @ ..] = owners
            && others.iter().all(|owner| *owner == Some(*first))
        {
            return vec![(*first, self)];
        }
        let mut parts: Vec<(K, Self)> = Vec::with_capacity(8);
        for ((place, item), owner) in self.places.into_iter().zip(self.items).zip(owners) {
            let Some(key) = owner else { continue };
            let at = parts.binary_search_by_key(key, |(key, _)| *key).unwrap_or_else(|at| {
                let count = owners.iter().filter(|other| *other == owner).count();
                parts.insert(at, (*key, Placed::with_capacity(count)));
                at
            });
            parts[at].1.push(place, item);
        }
        parts
    }

    fn into_ordered(self) -> Vec<T> {
        assert_eq!(self.places.len(), self.items.len(), "each step has one result");
        if self.places.is_sorted() {
            return self.items;
        }
        let mut pairs = Vec::from_iter(self.places.into_iter().zip(self.items));
        pairs.sort_unstable_by_key(|(place, _)| *place);
        pairs.into_iter().map(|(_, item)| item).collect()
    }

    /// The items of all parts by place.
    ///
    /// # Panics
    /// Unless each place from 0 on is in exactly one part.
    pub(crate) fn merge(mut parts: Vec<Self>) -> Vec<T> {
        if parts.len() == 1 {
            return parts.remove(0).into_ordered();
        }
        let mut sources = vec![usize::MAX; parts.iter().map(|part| part.places.len()).sum()];
        for (source, part) in parts.iter().enumerate() {
            part.places.iter().for_each(|place| sources[*place] = source);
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
            let parts = Placed::whole(vec![0, 1, 2, 3, 4]).split(&owners);
            assert!(parts.is_sorted_by(|a, b| a.0 < b.0));
            let rotated = parts.into_iter().map(|(owner, mut part)| {
                assert_eq!(
                    part.items,
                    Vec::from_iter((0..5).filter(|at| owners[*at] == Some(owner)))
                );
                let mut second = part.split_off(1);
                second.extend(&part.places, part.items.into_iter());
                second
            });
            assert_eq!(Placed::merge(rotated.collect()), [0, 1, 2, 3, 4]);
        }
    }
}
